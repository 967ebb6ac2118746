"""What server and client both depend on: people's files, authorities and libraries."""
