"""Tests with real processes, disks and sockets: nodes are killed, lose power or run out of space.

    server      one node in its own process
    processes   starts, stops and kills node processes and whole clusters
    history     records requests and answers, and checks them against the nodes' final state
    clients     the load: writers and workers that record a history
    nemesis     faults, scheduled by a seed
    disks       file systems that can lose power or fill up; syncs that fail
    __main__    many seeds: python -m tests.crash --help

Tests that need root or a compiler say so with the mark `needs`.
"""
