"""The exit statuses of all benchmarks. `make bench` accepts a missed goal, but not a failure."""

FAILED_STATUS = 1  # something is broken: a crash, a lost lease, a lost function
MISSED_STATUS = 3  # everything works, but a goal for speed or size was missed
