# The commands at the top of the Compose file, a killed leader, the mapped port, and the image on its own.
start_docker
say "Docker $(docker version --format '{{.Server.Version}}'), Compose $(docker compose version --short), $(ulimit -Hn) open files"
export COMPOSE_FILE=deploy/docker/compose.yaml
distlog() { docker compose run --rm --no-TTY client "$@"; }

docker compose down --volumes
manual 'docker compose --file deploy/docker/compose.yaml up --build --detach --wait'
manual 'seq 1000 | docker compose --file deploy/docker/compose.yaml run --rm --no-TTY client produce -'
manual 'docker compose --file deploy/docker/compose.yaml run --rm client consume --from start --count 3' | diff - <(seq 3)
curl --fail --silent --output /dev/null http://127.0.0.1:18405/

leader=$(distlog cluster status | awk '$2 == "leader" {print $1}')
kill -KILL "$(docker inspect --format '{{.State.Pid}}' "distlog-$leader-1")"
seq 1001 2000 | distlog produce -
within 60 prints '^1 healthy' docker inspect --format '{{.RestartCount}} {{.State.Health.Status}}' "distlog-$leader-1"
docker compose down; docker compose up --detach --wait
distlog consume --from start | diff - <(seq 2000)

distlog() { docker run --rm --interactive --network host distlog "$@"; }
for leader in n1 n2 n3; do
  distlog cluster transfer-leadership --to $leader --server 127.0.0.1:18400
  manual 'echo hello | distlog produce --server 127.0.0.1:18400 -'
done
distlog consume --from 2000 --server 127.0.0.1:18400 | diff - <(printf 'hello\nhello\nhello\n')
docker compose down --volumes

node=$(manual 'docker run --detach --volume distlog:/var/lib/distlog --publish 127.0.0.1:8400:8400 distlog serve --insecure --advertise 127.0.0.1:8400')
within 60 docker exec "$node" python /opt/distlog/health.py
size=$(docker exec "$node" du --summarize --apparent-size --block-size 1M /opt/distlog | cut -f1)
docker rm --force "$node"; docker volume rm distlog
stated=$(sed -n 's/^| container image | about \([0-9]*\) MiB.*/\1/p' docs/operate/deploy.md)
say "The image adds $size MiB to its base; the manual says $stated."
((size * 10 > stated * 9 && size * 10 < stated * 11))
