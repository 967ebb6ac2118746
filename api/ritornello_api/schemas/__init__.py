"""Requests, answers and errors of the API, and the forms of ids, keys and times in them."""
