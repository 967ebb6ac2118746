"""The tests of Celery and kombu that do not pass with our broker. Each has its reason."""

# These never run: they would call servers that are not ours. A name can also be that of a file.
LEFT_OUT = {
    "celery/test_backend.py": "It needs Azure.",
    "celery/test_request_backend_down.py": "It has its own broker, and Redis on a fixed port.",
    "celery/test_worker.py::test_run_worker": "It calls RabbitMQ on another host.",
}

_EXCHANGES = "kombu/test_common.py::test_BaseExchangeTypes"
_TIME_TO_LIVE = "kombu/test_common.py::test_BaseTimeToLive"

_ONLY_REDIS = "It skips other brokers, because it looks into the transport of Redis."
_NO_QUEUE = "It expects that a message without a queue is dropped. We refuse it."
_EXPIRATION = "We refuse the expiration of a message that is no task. Redis ignores it."

# These pass with Redis. The manual must name them.
DIFFERENT = {
    "celery/test_connection_recovery.py::test_cold_shutdown_teardown_is_bounded": _ONLY_REDIS,
    "celery/test_connection_recovery.py::test_reconnect_cleanup_is_bounded": _ONLY_REDIS,
    "celery/test_inspect.py::test_Inspect::test_scheduled": "Delayed tasks wait in the cluster.",
    f"{_EXCHANGES}::test_direct_routing_keys": _NO_QUEUE,
    f"{_EXCHANGES}::test_fanout": "We refuse a lasting queue on a fanout exchange.",
    f"{_EXCHANGES}::test_publish_empty_exchange": _NO_QUEUE,
    "kombu/test_common.py::test_BaseFailover::test_failover_switches_to_alternate_url": (
        "Our client changes nodes by itself, so kombu's connection still names the first URL."
    ),
}

# These do not pass with Redis either.
BROKEN = {
    "celery/test_canvas.py::test_chain::"
    "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication[redis-group-ids]": (
        "It sends a property that is not JSON. Only the transport of RabbitMQ drops that."
    ),
    f"{_TIME_TO_LIVE}::test_publish_consume": _EXPIRATION,
    f"{_TIME_TO_LIVE}::test_simple_buffer_publish_consume": _EXPIRATION,
    f"{_TIME_TO_LIVE}::test_simple_queue_publish_consume": _EXPIRATION,
}
