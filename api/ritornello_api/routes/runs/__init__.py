"""Routes that start, read, repair and delete runs, and answer their questions."""
