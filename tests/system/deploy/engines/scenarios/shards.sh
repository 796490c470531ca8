# Install the chart with certificates, and add a shard.  Write to both shards, replace all their pods, and take a backup.
. "$SCRIPTS/kubernetes.sh"

docker run --rm --user 0 --volume /engines/scratch:/scratch "$IMAGE" certs /scratch/tls --nodes "$(echo distlog{,-s1}-{0,1,2} | tr ' ' ,)" \
  --hosts '*.distlog-nodes.default.svc,*.distlog-s1-nodes.default.svc,distlog.default.svc'
kubectl create secret generic distlog-tls --from-file /engines/scratch/tls
kubectl apply -f - <<END
{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
 "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}}
END
distlog() {
  kubectl exec -i distlog-1 -- distlog "$@" --server distlog.default.svc:8400 \
    --tls-ca /etc/distlog/tls/ca.pem --tls-cert /etc/distlog/tls/admin.pem --tls-key /etc/distlog/tls/admin.key
}
first_pods() { kubectl get pods distlog-{0,1,2} -o jsonpath='{.items[*].metadata.uid}'; }
all_ready() { ready; kubectl rollout status statefulset/distlog-s1 --timeout 400s; }

manual 'helm install distlog deploy/helm/distlog --set image.repository=REGISTRY/distlog --set tls.secretName=distlog-tls' "${SMALL[@]}" \
  --set 'tls.certKey=$(NODE_ID).pem' --set 'tls.keyKey=$(NODE_ID).key' --set tls.caKey=ca.pem --set backup.url=/backups \
  --set backup.claimName=backups,backup.tls.secretName=distlog-tls,backup.tls.certKey=admin.pem,backup.tls.keyKey=admin.key,backup.tls.caKey=ca.pem
ready
seq 100 | distlog produce -

before=$(first_pods)
manual 'helm upgrade distlog deploy/helm/distlog --reuse-values --set shards=2'
all_ready
[ "$(first_pods)" = "$before" ]
distlog topic create far --shards 1
seq 1000 | distlog produce --topic far -

# Every pod gets a new address, and the shards must find each other again.
kubectl delete pods distlog{,-s1}-{0,1,2}
all_ready
# The old addresses stay in the DNS cache for 30 s.
within 60 distlog topic describe far
distlog topic create wide --partitions 4 --shards all
seq 1001 1100 | distlog produce --topic far -
distlog consume --topic far --from start | diff - <(seq 1100)
distlog consume --from start | diff - <(seq 100)
shards=$(distlog shard list); say "$shards"

kubectl create job now --from cronjob/distlog-backup
kubectl wait --for condition=Complete job/now --timeout 120s
