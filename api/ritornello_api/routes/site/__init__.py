"""Routes of the server as a web site: the console, signing in, and the OpenAPI document."""
