"""A broker for Celery. Importing this module adds two schemes of URLs to kombu.

    import ritornello.celery

    app.conf.broker_url = "ritornello://:TOKEN@a:7601/shop;ritornello://b:7601"

`ritornellos://` uses TLS. Install the extra `ritornello[celery]`.
"""

from ritornello.celery import internals, starting
from ritornello.celery.transport import SecureTransport, Transport

__all__ = ["SecureTransport", "Transport"]

internals.add_scheme("ritornello", f"{__name__}:Transport")
internals.add_scheme("ritornellos", f"{__name__}:SecureTransport")
internals.check_before_tasks(starting.check_for)
