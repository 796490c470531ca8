# Install the last release's chart.  Upgrade it, add nodes and remove one, while a client writes.
# Also write through a forwarded port.
. "$SCRIPTS/kubernetes.sh"

helm install distlog /engines/old/deploy/helm/distlog --set image.repository=registry.test/distlog --set insecure=true "${SMALL[@]}"
ready
kubectl run client --image "$IMAGE" --env DISTLOG_SERVER=distlog.default.svc:8400 --overrides '{"spec": {"enableServiceLinks": false}}' \
  --command -- sleep infinity
kubectl wait --for condition=Ready pod/client --timeout 60s

# under_load NAME: run the function NAME while writer.py writes.
under_load() {
  local input output result
  coproc kubectl exec -i client -- python -c "$(cat "$SCRIPTS/writer.py")" "$1"
  local writer=$COPROC_PID; input=${COPROC[1]}; exec {output}<&"${COPROC[0]}"
  read -r -u "$output"
  "$1"
  echo >&"$input"; read -r -u "$output" result; say "$1: $result"
  wait "$writer"
}

upgrade() {
  manual 'helm upgrade distlog deploy/helm/distlog --reuse-values'
  ready
  [ "$(kubectl get pods distlog-{0,1,2} -o jsonpath='{.items[*].spec.containers[0].image}')" = "$IMAGE $IMAGE $IMAGE" ]
  within 60 has_voters 3
}
under_load upgrade

manual 'kubectl port-forward service/distlog 18400:8400' 3>&- &
outside() { docker run --rm --interactive --network host "$IMAGE" "$@" --server 127.0.0.1:18400; }
outside topic create forwarded
for leader in distlog-{0,1,2}; do
  outside cluster transfer-leadership --to $leader
  echo $leader | outside produce --topic forwarded -
done
outside consume --topic forwarded --from start | diff - <(printf '%s\n' distlog-{0,1,2})

scale() {
  manual 'helm upgrade distlog deploy/helm/distlog --reuse-values --set replicas=5 --set expect=0'
  ready
  manual 'distlog cluster target 5'
  within 90 has_voters 5
  manual 'distlog cluster remove distlog-4'
  manual 'helm upgrade distlog deploy/helm/distlog --reuse-values --set replicas=4'
  manual 'kubectl delete pvc data-distlog-4'
  within 60 has_voters 4
}
under_load scale
