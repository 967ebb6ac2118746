"""Checks that programs which follow the released manual work, or have an upgrade step."""
