"""Replays, salvages and rewrites the data of stopped nodes, for `backup`, `restore` and `recover`.

disk              reads the data of a stopped node, without changing it
history           takes its history of ended runs, and gives it to a new cluster
backup_file       the file of a backup
new_cluster       makes the first state of a new cluster from that of an old one
salvage           makes a state from what is left of a damaged disk, which these two read:
salvage_journal   the journal
salvage_state     the checkpoint
errors            why a directory or a state is refused

Nothing here prints or exits. The commands do that.
"""
