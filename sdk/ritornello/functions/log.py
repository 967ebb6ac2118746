"""The logger of durable functions. Programs configure it by its name."""

import logging

log = logging.getLogger("ritornello.functions")
