"""Workers: they call handlers for due sessions, and stop.

Code belongs here if any worker can need it, also one without an `App`. It knows nothing of journals
or replay: to a worker, a durable function is one more handler.

    base                       handlers, middleware, hooks, and the limit for failures
    async_worker, sync_worker  handlers as tasks, and in threads
    mixed_worker               both at once, over one connection
    lanes                      themes with their own slots and connection
    returning                  the verdict for what a handler has returned
    poison_isolation           keeps apart the sessions that may kill their process
    handler_threads            the threads that an `async def` handler uses
    hung_threads, tracebacks   what a failed attempt leaves behind, and how it is logged
    sigterm, ctrl_c            signals for a worker that runs inside another program
"""
