"""The machinery of HTTP: connections, routing, bodies, errors and OpenAPI. It has no routes."""
