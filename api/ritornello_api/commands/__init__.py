"""The commands for backups, damaged disks and tokens, and helpers for other programs.

backup, restore, recover   the commands for backups and damaged disks
refusals                   turns errors into a message and an exit status
check_health               checks the node on this machine
new_token                  makes a token, and its entry for the file of tokens
child                      runs the server as a part of a program, for local clusters

`docs/operations.md` says when to use which. `ritornello_cluster.offline` does the work on disks.
"""
