"""`App`, with and without an event loop: it joins handlers and functions, and runs their worker.

Code belongs here if it needs both `workers` and `functions`, or knows all of an app's work.

    async_app, sync_app       the two styles; `base` and `parts` are what they share
    client                    the result of `app.client()`
    handler_definition        what `@app.handler` declares
    handler_attempt           one call of a handler, with its time limit and hooks
    worker, background        an app's worker, and what `app.working()` adds to it
    registration/             tells the cluster about that worker
    watchdog, dead_workers    release the sessions of a worker that has died
"""
