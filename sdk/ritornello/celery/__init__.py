"""A broker for Celery. Importing this module adds two schemes of URLs to kombu.

    import ritornello.celery

    app.conf.broker_url = "ritornello://:TOKEN@a:7601/shop;ritornello://b:7601"

`ritornellos://` uses TLS. Install the extra `ritornello[celery]`.
"""

from ritornello.celery import duplicate_check, internals

internals.add_scheme("ritornello", "ritornello.celery.transport:Transport")
internals.add_scheme("ritornellos", "ritornello.celery.transport:SecureTransport")
internals.allow_mingle()
internals.check_before_tasks(duplicate_check.check_for, duplicate_check.on_received)
