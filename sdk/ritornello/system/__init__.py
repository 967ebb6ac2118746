"""What both the client and the server need: system calls, and readers of what people type.

The server's wheel has the same files as `ritornello_system`, so neither distribution needs the
other. Therefore this package imports only the standard library.
"""
