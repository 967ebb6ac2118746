"""What a checkpoint contains: the format of records, and which of them have changed."""
