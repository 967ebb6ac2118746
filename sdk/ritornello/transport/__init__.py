"""The client's own thread, which talks to the cluster, with and without asyncio.

Code belongs here if it is about connections, the order of requests, or leases. It calls no handler,
and knows neither `Client` nor `Session`.

    requests      a request, and a held session
    frames        encodes requests, and decodes answers
    request_order the order of the requests of held sessions, so that each is done once
    leases        when leases expire, and the heartbeats that renew them
    slots         which pushed sessions a worker is working on, and which wait for that
    credit        how many sessions the server may push
    kept_out      the sessions that poison isolation has handed back, and when they return
    consumer      the requests and sessions of a client or worker, which survive reconnects. It has
                  no socket, thread or clock, so tests can simulate every failure
    nodes         which node to connect to next
    connection    the connection itself
    rest          requests over HTTP: lists, events, themes, the cluster
    mailbox       how calls get from one thread to another
    thread        the thread, with its event loop
    folder        starts the server of a folder, and connects to it
    core          puts all of this together

With its own thread, the client answers pings and renews leases even while a handler blocks the
user's event loop.
"""
