"""`Client` and `Session`, with and without an event loop.

Code belongs here if it turns a program's calls into requests for `transport`, or responses into
results. It calls no handler, and knows nothing of durable functions.

    client, sync_client     the client, and its transactions
    session, sync_session   a held session; `session_base` is what both share
    calls, rest_calls       the requests over a WebSocket, and over HTTP
    bridge                  waits for the transport's thread, in an event loop or a thread
    blocking_methods        derives the blocking methods from the coroutines
    inbox, chunks           a held session's messages, and its data
"""
