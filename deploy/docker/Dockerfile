# The image for nodes and for the command line.  Build it from the root of the repository:
#
#     docker build --file deploy/docker/Dockerfile --tag distlog .
#     docker run --rm distlog --version
#
# The tests run with Python 3.14 on Debian 12.  Both stages need the same base, because the virtual environment of the first stage links to
# the interpreter's path.
ARG BASE=docker.io/library/python:3.14-slim-bookworm

FROM ${BASE} AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN python -m venv --without-pip /opt/distlog
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY distlog ./distlog
# Install wheels only, because the image has no compiler.  pysyncobj has no wheel, but it is pure Python.  Compile the modules now, because
# the image's user cannot write to their directory.  The extras mirror topics, export traces and reach buckets.
RUN python -m pip --python /opt/distlog/bin/python install --only-binary :all: --no-binary pysyncobj --compile '.[kafka,otel,s3]' \
    && find /opt/distlog -name tests -type d -prune -exec rm -rf {} +

FROM ${BASE}
LABEL org.opencontainers.image.title="distlog" \
      org.opencontainers.image.licenses="Apache-2.0"
# The user is numeric, so that Kubernetes can verify that it is not root.  It owns the data directory, and Docker gives a new named volume
# the same owner.
RUN groupadd --gid 10001 distlog \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin distlog \
    && install --directory --owner 10001 --group 10001 --mode 0750 /var/lib/distlog
COPY --from=build /opt/distlog /opt/distlog
COPY deploy/docker/health.py /opt/distlog/
ENV PATH=/opt/distlog/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    DISTLOG_DATA_DIR=/var/lib/distlog \
    DISTLOG_LISTEN=0.0.0.0:8400 \
    DISTLOG_PEER_LISTEN=0.0.0.0:8401 \
    DISTLOG_HTTP_LISTEN=0.0.0.0:8404 \
    DISTLOG_KAFKA_LISTEN=0.0.0.0:9092
USER 10001:10001
VOLUME ["/var/lib/distlog"]
# gRPC clients, other nodes, monitoring, Kafka clients.  The console shows records, so only DISTLOG_CONSOLE_LISTEN opens it to others.
EXPOSE 8400 8401 8404 9092
STOPSIGNAL SIGTERM
# The container is healthy when /readyz says so.  A script asks, because the image has no curl.  It needs no certificate.
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s --retries=3 \
    CMD ["python", "/opt/distlog/health.py"]
ENTRYPOINT ["distlog"]
CMD ["--help"]
