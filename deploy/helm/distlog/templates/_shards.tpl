{{/* Refuses to delete the pods of a shard without consent.  An upgrade that lacks --reuse-values would do so, too. */}}
{{- define "distlog.checkedShards" -}}
{{- $shards := int .Values.shards -}}
{{- $consent := int .Values.lowerShardsTo -}}
{{- if and $consent (ne $consent $shards) -}}
{{- fail (printf "lowerShardsTo is %d, but shards is %d: set lowerShardsTo=0" $consent $shards) -}}
{{- end -}}
{{- if not $consent -}}
{{- range $shard := untilStep $shards 16 1 -}}
{{- /* Not the StatefulSet, which operators delete to grow the volumes. */ -}}
{{- $name := include "distlog.nodes" (set (pick $ "Values" "Release" "Chart") "shard" $shard) -}}
{{- $service := include "distlog.live" (list "Service" $name $) | fromJson -}}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $service) $.Release.Name -}}
{{- fail (printf "shards=%d would stop shard %d: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=%d" $shards $shard $shards) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
Changes a label selector that names the pods of shard 0, so that it names those of this shard: include "distlog.retarget" (list SELECTOR .).
A selector for another release stays as it is.
*/}}
{{- define "distlog.retarget" -}}
{{- $root := last . -}}
{{- $selector := first . | default dict -}}
{{- $key := "app.kubernetes.io/name" -}}
{{- $own := get (include "distlog.selector" $root | fromYaml) $key -}}
{{- $labels := $selector.matchLabels | default dict -}}
{{- if eq (get $labels "app.kubernetes.io/instance" | default $root.Release.Name) $root.Release.Name -}}
{{- if eq (get $labels $key) $root.Chart.Name -}}
{{- $_ := set $labels $key $own -}}
{{- end -}}
{{- range $each := $selector.matchExpressions -}}
{{- /* A list that names this shard already is meant for several shards. */ -}}
{{- if and (eq $each.key $key) (has $root.Chart.Name $each.values) (not (has $own $each.values)) -}}
{{- $_ := set $each "values" (append (without $each.values $root.Chart.Name) $own) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The affinity of a shard's pods. */}}
{{- define "distlog.affinity" -}}
{{- $affinity := deepCopy .Values.affinity -}}
{{- range $rules := pick $affinity "podAffinity" "podAntiAffinity" -}}
{{- range $terms := $rules -}}
{{- range $term := $terms -}}
{{- include "distlog.retarget" (list ($term.podAffinityTerm | default $term).labelSelector $) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toYaml $affinity -}}
{{- end -}}

{{/* The constraints that spread a shard's pods: those of the values, and one for machines, because the nodes on one machine fail together. */}}
{{- define "distlog.spread" -}}
{{- $constraints := deepCopy .Values.topologySpreadConstraints -}}
{{- $keys := list -}}
{{- range $constraints }}{{ $keys = append $keys .topologyKey }}{{ end -}}
{{- if not (has "kubernetes.io/hostname" $keys) -}}
{{- $constraints = append $constraints (dict "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway") -}}
{{- end -}}
{{- $defaults := dict "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" -}}
{{- range $each := $constraints -}}
{{- include "distlog.fill" (list $each $defaults) -}}
{{- include "distlog.retarget" (list $each.labelSelector $) -}}
{{- $_ := set $each "labelSelector" ($each.labelSelector | default (dict "matchLabels" (include "distlog.selector" $ | fromYaml))) -}}
{{- end -}}
{{- toYaml $constraints -}}
{{- end -}}
