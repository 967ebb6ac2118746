"""Functions as their workers declare them: declarations, schedules, and hand-backs."""
