# Install the chart with certificates, grow its volumes, take a backup, and restore it with five pods, of which the restored one is late.
. "$SCRIPTS/kubernetes.sh"

docker run --rm --user 0 --volume /engines/scratch:/scratch "$IMAGE" certs /scratch/tls --nodes "$(seq -s, -f distlog-%g 0 4)" \
  --hosts '*.distlog-nodes.default.svc,distlog-nodes.default.svc,distlog.default.svc'
kubectl create secret generic distlog-tls --from-file /engines/scratch/tls
kubectl apply -f - <<END
{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
 "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}}
END
values=("${SMALL[@]}" --set 'tls.certKey=$(NODE_ID).pem' --set 'tls.keyKey=$(NODE_ID).key' --set tls.caKey=ca.pem)
distlog() {
  kubectl exec -i distlog-1 -- distlog "$@" --server distlog.default.svc:8400 \
    --tls-ca /etc/distlog/tls/ca.pem --tls-cert /etc/distlog/tls/admin.pem --tls-key /etc/distlog/tls/admin.key
}

manual 'helm install distlog deploy/helm/distlog --set image.repository=REGISTRY/distlog --set tls.secretName=distlog-tls' "${values[@]}" \
  --set 'extraArgs={--discovery=dns://distlog-nodes.default.svc:8400}' --set backup.url=/backups --set backup.claimName=backups \
  --set backup.tls.secretName=distlog-tls,backup.tls.certKey=admin.pem,backup.tls.keyKey=admin.key,backup.tls.caKey=ca.pem
ready
seq 1000 | distlog produce -

# Local volumes cannot grow, so this shows only that Kubernetes and Helm accept the commands, and that no pod restarts.
pods() { kubectl get pods -o jsonpath='{.items[*].metadata.uid}'; }
before=$(pods)
for pod in $(kubectl get pods --selector distlog/cluster=distlog --output name); do
  kubectl patch pvc "data-${pod#pod/}" --patch '{"spec": {"resources": {"requests": {"storage": "20Gi"}}}}'
done
manual 'kubectl delete statefulset --selector distlog/cluster=distlog --cascade=orphan'
manual 'helm upgrade distlog deploy/helm/distlog --reuse-values --set storage.size=20Gi'
ready
[ "$(pods)" = "$before" ]

kubectl create job now --from cronjob/distlog-backup
kubectl wait --for condition=Complete job/now --timeout 120s; kubectl delete job now

manual 'helm get values distlog --output yaml > my-values.yaml'
manual 'helm uninstall distlog --wait'
manual 'kubectl delete pvc --selector app.kubernetes.io/name=distlog,app.kubernetes.io/instance=distlog'
sed -i s/REGISTRY/registry.test/ deploy/helm/restore.yaml
manual 'kubectl apply --filename deploy/helm/restore.yaml'
manual 'kubectl wait --for condition=Complete job/distlog-restore --timeout 24h' --timeout 120s
manual 'kubectl delete job distlog-restore'

# The restored pod cannot start while its volume is missing.  The pods keep `expect`, so only the nodes' own rule protects them.
volume=/engines/scratch/$(kubectl get pvc data-distlog-0 -o jsonpath='{.spec.volumeName}')
mv "$volume" "$volume.late"
manual 'helm install distlog deploy/helm/distlog --set image.repository=REGISTRY/distlog --set tls.secretName=distlog-tls' "${values[@]}" \
  --set replicas=5
for n in 1 2 3 4; do within 120 prints 'an answer from distlog-0[^,]*, where' kubectl logs distlog-$n > /dev/null; done
sleep 30
for n in 1 2 3 4; do log=$(kubectl logs distlog-$n); [[ $log != *'cluster formed'* ]]; done

# Now as the manual says.
helm uninstall distlog --wait; within 60 prints 'No resources' kubectl get pods; mv "$volume.late" "$volume"
manual 'helm install distlog deploy/helm/distlog --values my-values.yaml --set expect=0' --set replicas=5,storage.size=10Gi
ready
within 90 has_voters 5
seq 1001 1100 | distlog produce -
distlog consume --from start | diff - <(seq 1100)
