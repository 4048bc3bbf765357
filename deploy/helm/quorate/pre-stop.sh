# shellcheck shell=sh
# The preStop hook: pre-stop.sh STATEFULSET NAMESPACE WAIT_SECONDS SHUTDOWN_SECONDS. It returns when the cluster can spare this node.
#
# The StatefulSet controller ignores the PodDisruptionBudget, and deletes a pod while one with a lower ordinal is down. The node of a
# deleted pod runs until this hook returns, so this is the one place that every upgrade, rollback and eviction passes.
#
# The text is part of the pod, without its comments, because a rollback replaces the ConfigMap while the pod still runs.
# There is no `set -e`: the kubelet stops the node as soon as the hook fails.
name=$1 namespace=$2 wait_seconds=$3 shutdown_seconds=$4
ordinal=${HOSTNAME##*-}
node_pid=1
# Longer than an election, and than the time in which Kubernetes notices that a stopping pod is not ready.
settle_seconds=30
# Without the API, the hook cannot tell an upgrade from an uninstall, after which the other pods never return.
blind_seconds=300

bracketed() {
  case $1 in *:*) echo "[$1]" ;; *) echo "$1" ;; esac
}

# PATH: prints one line for each object, with the HTTP status at its end. The status is 000 if there is no reply.
api() {
  account=/var/run/secrets/kubernetes.io/serviceaccount
  [ -f "$account/token" ] || return 0
  curl --silent --noproxy '*' --max-time 3 --fail-early --write-out ' %{http_code}\t' \
    --cacert "$account/ca.crt" --header "Authorization: Bearer $(cat "$account/token")" \
    "https://$(bracketed "$KUBERNETES_SERVICE_HOST"):$KUBERNETES_SERVICE_PORT/$1?pretty=false" | tr -d '\n' | tr '\t' '\n'
}

node_reports() {
  printf '%s\n' "$status" | grep -q "$1"
}

# Reads the output of `api` for the pods from ordinal 0 on. Prints a line for each: ORDINAL STATUS READY DELETED.
# DELETED is the time of the request to delete the pod, or 0. Unlike deletionTimestamp, it does not depend on the grace period.
summarize_pods() {
  number=0
  while read -r pod; do
    ready=no deleted=0
    if printf '%s\n' "$pod" | grep -q '"type":"Ready",[^}]*"status":"True"'; then ready=yes; fi
    case $pod in *'"deletionTimestamp":"'*)
      end=$(printf '%s\n' "$pod" | sed 's/.*"deletionTimestamp":"\([^"]*\)".*/\1/')
      grace=$(printf '%s\n' "$pod" | sed -n 's/.*"deletionGracePeriodSeconds":\([0-9]*\).*/\1/p')
      deleted=$(($(date -d "$end" +%s) - ${grace:-0}))
    esac
    echo "$number ${pod##* } $ready $deleted"
    number=$((number + 1))
  done
}

# Sets `reason` if another pod is down, or has its turn first. Pods stop in the order of their deletion, and then from the highest ordinal.
# Fails if this pod is not being deleted: the kubelet is restarting a node that hangs, or is shutting down the host.
check_pods() {
  # The Role names as many pods. Those beyond `replicas` may be leaving after a scale-down.
  count=$((replicas + 16))
  pods=$(api "api/v1/namespaces/$namespace/pods/$name-[0-$((count - 1))]" | summarize_pods)
  if [ "$(echo "$pods" | grep -cE '^[0-9]+ (200|403|404) ')" != "$count" ]; then
    reason="the Kubernetes API does not report the pods"
    return 0
  fi

  read -r _ own_code own_ready own_deleted <<END
$(echo "$pods" | grep "^$ordinal ")
END
  [ "$own_code $own_deleted" != "200 0" ] || return 1
  [ "$own_code $own_ready" = "200 no" ] || ready_at=$now

  while read -r number code ready deleted; do
    # The Role of an earlier chart, after a rollback, names no pod.
    if [ "$number" = "$ordinal" ] || [ "$code" = 403 ]; then continue; fi
    if [ "$number" -lt "$replicas" ] && [ "$ready" = no ]; then
      reason="$name-$number is not ready"
    # The others wait for a pod that is not ready, so it must not wait for its turn.
    elif [ "$deleted" != 0 ] && [ "$own_code" = 200 ] && [ $((now - ready_at)) -lt "$settle_seconds" ]; then
      if [ "$deleted" -lt "$own_deleted" ] || { [ "$deleted" = "$own_deleted" ] && [ "$number" -gt "$ordinal" ]; }; then
        reason=${reason:-$name-$number stops first}
      fi
    fi
  done <<END
$pods
END
}

# Sets `reason` if Kubernetes shows one. Fails if there is nothing to wait for.
check_kubernetes() {
  statefulset=apis/apps/v1/namespaces/$namespace/statefulsets/$name
  scale=$(api "$statefulset/scale")
  replicas=0
  case ${scale##* } in
    200) api_at=$now has_api=yes ;;
    404) return 1 ;;
    403) has_api=no ;;
    # The token may expire during a long wait. That must not cut the wait short.
    401) [ "$has_api" = no ] || has_api=no blind_seconds=$wait_seconds ;;
  esac

  if [ "$has_api" = no ]; then
    # One lost request must not decide that there is no API.
    [ "${scale##* }" != 000 ] || [ $((now - started)) -ge 10 ] || reason="the Kubernetes API does not reply"
    [ $((now - api_at)) -lt "$blind_seconds" ]
  elif [ "${scale##* }" != 200 ]; then
    reason="the Kubernetes API does not reply"
  else
    # The API omits a size of 0. A StatefulSet that is deleted in the foreground keeps its size.
    replicas=$(echo "$scale" | sed -n 's/.*"spec":{"replicas":\([0-9]*\)}.*/\1/p')
    [ -n "$replicas" ] && ! api "$statefulset" | grep -q '"deletionTimestamp":"' && check_pods
  fi
}

# Sets `reason` if the quorum needs this node. Ready pods do not rule that out: they may be learners, and a voter may have no pod.
# Fails if the node has been part of no quorum for some time. Stopping it then costs nothing, and may be the repair.
check_node() {
  address=$(bracketed "${NODE_POD_IPS%%,*}")
  status=$(curl --silent --fail --globoff --noproxy '*' --max-time 5 "http://$address:9379/status")
  # It is still loading its data, or has not joined.
  ! node_reports '^  "members": \[\]' || return 1

  # With several logs, `leader_answers` is false as soon as one of them has no quorum.
  if node_reports '^  "leader_answers": true' ||
    curl --silent --fail --globoff --noproxy '*' --max-time 5 --output /dev/null "http://$address:9379/health/serving"; then
    serving_at=$now
  elif [ $((now - serving_at)) -ge "$settle_seconds" ]; then
    return 1
  else
    reason="this node reaches no leader"
  fi

  # A standby reports the voters of the primary cluster.
  if node_reports '^  "failures_to_spare": 0' && ! node_reports '^  "role": "standby"'; then
    voters=$(printf '%s\n' "$status" | grep -cE '^      "role": "(leader|follower|witness)"')
    # Fewer than three voters can never spare one, unless learners are about to be promoted.
    if [ "$voters" -ge 3 ] || { [ "$replicas" -ge 3 ] && node_reports ', and replication-factor is '; }; then
      reason=${reason:-the cluster cannot spare a voter}
    fi
  fi
}

wait_for_turn() {
  # Deletion times are whole seconds. After this pause, a pod that the checks find undeleted can only get a later one.
  sleep 2
  started=$(date +%s)
  now=$started api_at=$started ready_at=$started serving_at=$started has_api=no

  while [ ! -e /tmp/stop-now ] && [ $((now - started)) -lt "$wait_seconds" ]; do
    reason=
    # In this order: a pod that has its turn is either still deleted in the first check, or already missing in both.
    check_kubernetes && check_node && [ -n "$reason" ] || return 0
    echo "$reason" >/tmp/stop-reason
    sleep 1
    now=$(date +%s)
  done
}

# The image of chart 0.1.0 has no curl.
if command -v curl >/dev/null; then wait_for_turn; fi
[ ! -f /etc/quorate/stop.sh ] || sh /etc/quorate/stop.sh

# The grace period includes the wait, so the kubelet would not end a shutdown that hangs. Further signals make the node exit at once.
(
  sleep "$shutdown_seconds"
  for _ in 1 2 3; do
    grep -q '^quorate' "/proc/$node_pid/comm" && kill "$node_pid"
    sleep 1
  done
) </dev/null >/dev/null 2>&1 &
