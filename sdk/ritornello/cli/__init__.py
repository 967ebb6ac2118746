"""The command `ritornello`, for operators of a cluster and for scripts.

main      the command, its options and exit statuses
commands  a module for each command
processes the processes of `run` and `work`
contexts  the file of saved clusters
output    tables for people, lines for programs
routes    shared by `functions` and `runs`: the server's HTTP routes for them
"""

# Exit statuses after a signal, as shells report them.
INTERRUPTED = 130  # SIGINT
UNREAD = 141  # SIGPIPE: the output of `work` is no longer read

UNAVAILABLE = 5  # the status when no node answers in time, or there is no leader
