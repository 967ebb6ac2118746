# A Ritornello node, and the command `ritornello`:
#   docker build -t ritornello .
#   docker run -p 7601:7601 -v ritornello:/data ritornello
FROM python:3.15-slim AS python


FROM python AS build

# To compile the most used modules.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev
ENV HATCH_BUILD_HOOKS_ENABLE=1

COPY . /source
WORKDIR /source
RUN python -m venv --without-pip /opt/ritornello \
    && python -m pip --python /opt/ritornello install --no-cache-dir '.[login,otel,s3]' './sdk[cli]'


FROM python

# The licences are those of /opt/ritornello, whose `*.dist-info` folders have their texts. The
# licences of the base image are in /usr/share/doc.
LABEL org.opencontainers.image.title="Ritornello" \
      org.opencontainers.image.description="A Raft-replicated store of sessions, with durable functions on top" \
      org.opencontainers.image.licenses="Apache-2.0 AND BSD-2-Clause AND BSD-3-Clause AND LGPL-2.1-or-later AND MIT AND MIT-0 AND MPL-2.0 AND PSF-2.0"

# Numeric ids, so that Kubernetes can check that this is not root.
RUN groupadd --gid 10001 ritornello \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /data ritornello \
    && install --directory --owner=10001 --group=10001 --mode=0700 /data

COPY --from=build /opt/ritornello /opt/ritornello

# Environment variables override this file. You can mount your own in its place.
COPY api/container.toml /etc/ritornello.toml
# COPY keeps the mode, which depends on the umask of the clone.
RUN chmod 0644 /etc/ritornello.toml
ENV PATH=/opt/ritornello/bin:$PATH \
    RITORNELLO_CONFIG=/etc/ritornello.toml

USER 10001:10001
WORKDIR /data
VOLUME /data
EXPOSE 7600 7601

# A node without a quorum is healthy, as a restart would not help.
HEALTHCHECK --start-period=10m CMD ["ritornello-server", "check-health"]

CMD ["ritornello-server", "serve"]
