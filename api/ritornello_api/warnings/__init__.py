"""Finds what is wrong with a cluster.

`rules` has the codes and most texts. The other modules collect the evidence for single codes.
`warning_list` asks them all, and logs what they find.
"""
