"""Starts a run if and only if a transaction of the program's database commits.

The transaction writes a row into a table. A *relay* starts the runs of committed rows, and deletes
the rows. `ritornello.django` and `ritornello.sqlalchemy` adapt this package to their databases.
"""
