"""Functions as their workers declare them: declarations, schedules, and their views."""
