# Workers for the Helm chart. Any image works that has your app, and `ritornello[cli]` of this release.
FROM registry.example.org/ritornello:0.13.0-dev.1

WORKDIR /app
COPY --chown=10001:0 parcels.py shop.py ./

# The base image's health check is for nodes.
HEALTHCHECK NONE
CMD ["ritornello", "run", "parcels:app"]
