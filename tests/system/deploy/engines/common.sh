# Functions for all scenarios.  A scenario starts in the source tree, and fails with its first command that fails.
PS4='+ $SECONDS s: '
VERSION=$(sed -n 's/^appVersion: "\(.*\)"/\1/p' deploy/helm/distlog/Chart.yaml)

# Show a result to the person who runs the tests.
say() { echo "$*" >&3; }

# manual 'COMMAND' [ARGUMENT...]: run a command that test_page.py finds in the manual, with further arguments.
manual() { local command=${1//REGISTRY/registry.test}; shift; eval "$command" '"$@"'; }

# within SECONDS COMMAND...: repeat a command until it succeeds.
within() {
  local end=$((SECONDS + $1)); shift
  until "$@"; do [ $SECONDS -lt $end ] || return 1; sleep 1; done
}

# prints PATTERN COMMAND...: check that the command's output, or its error, has a matching line.
prints() { local output; output=$("${@:2}" 2>&1) || true; echo "$output"; grep -Eq -- "$1" <<< "$output"; }

daemon() { "$@" > "/engines/logs/$1.log" 2>&1 3>&- & }

# Start Docker with a stand-in for the base image, so that it pulls nothing.
start_docker() {
  local base=docker.io/library/python:3.14-slim-bookworm wheels
  daemon dockerd --ip6tables=false
  within 60 docker info
  wheels=$(ls /engines/guest/wheels | md5sum | cut -c-12)
  docker image inspect "base:$wheels" > /dev/null || tar -c -C /engines/guest . | docker import - "base:$wheels"
  docker tag "base:$wheels" $base
}
