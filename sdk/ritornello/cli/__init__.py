"""The command `ritornello`, for operators of a cluster and for scripts.

    main      the command, its options and exit statuses
    contexts  the file of saved clusters
    output    tables for people, lines for programs
    calling   shared by all commands: the cluster, a client, checks of arguments
    stopping  the signals that stop a worker

The command `run` uses these:

    finding    finds the app
    runs       a worker for the app, which lists unfinished runs when it stops
    overtime   returns the runs and exits if the worker does not stop in time
    cores      counts the cores, for `--processes auto`
    processes  several worker processes, and their parent
    health     decides whether a worker is live and ready
    probes     answers /livez and /readyz
    reloading  restarts the command when a source file changes

The commands `functions` and `runs` use these:

    run_routes  the server's HTTP routes for functions and runs
    values      arguments and messages as people type them

The other modules are commands.
"""

# Exit statuses after a signal, as shells report them.
INTERRUPTED = 130  # SIGINT
UNREAD = 141  # SIGPIPE: the output of `work` is no longer read

UNAVAILABLE = 5  # the status when no node answers in time, or there is no leader
