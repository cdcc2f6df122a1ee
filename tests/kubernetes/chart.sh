#!/usr/bin/env bash
# A real API server accepts the chart, and the program accepts the chart's configurations. Then the real controller
# upgrades running servers (upgrade.py). Runs in namespaces of its own. POHMELFS_BIN names the program.
# usage: chart.sh [OLDER]      With the program of the last release, the upgrade begins at that release's chart.
set -Eeuo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

if [ $$ != 1 ]; then
    if ! hash kube-apiserver kube-controller-manager kubectl helm etcd openssl; then
        echo "conda-forge has them: kubernetes-server kubernetes-client kubernetes-helm etcd openssl" >&2
        exit 1
    fi
    POHMELFS_BIN=$(realpath "${POHMELFS_BIN:-$("$root/scripts/static")}")
    export POHMELFS_BIN
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    older=("$POHMELFS_BIN" "$root/packaging/helm/pohmelfs")
    if [ $# != 0 ]; then
        next_began=$(git -C "$root" log -1 --format=%H -G '^version:' -- packaging/helm/pohmelfs/Chart.yaml)
        git -C "$root" archive "$next_began^" packaging/helm | tar -x -C "$work"
        older=("$(realpath "$1")" "$work/packaging/helm/pohmelfs")
    fi
    unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$work" "${older[@]}"
    exit
fi

cd "$1"
trap 'echo "failed in line $LINENO" >&2; tail -n 5 ./*.log >&2' ERR
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig
chart=("$root/packaging/helm/pohmelfs" --set image=pohmelfs:local)
refused() { if "${@:2}" 2>said; then false; fi; grep "$1" said; }

ip link set lo up
openssl genrsa -out accounts.key 2048
echo 'test,test,test,system:masters' >tokens
etcd --unsafe-no-fsync &>etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
    --endpoint-reconciler-type none --cert-dir . --token-auth-file tokens --allow-privileged \
    --disable-admission-plugins ServiceAccount \
    --service-account-issuer test --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key &>api.log &
kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials test --token test
kubectl config set-context test --cluster test --user test
kubectl config use-context test
for _ in $(seq 40); do kubectl get --raw /readyz &>/dev/null && break; sleep 5; done

echo "== the manifests, and the claim of the documentation"
accept() { kubectl create --dry-run=server --validate=strict --filename -; }
helm lint --strict --kube-version 1.27.0 "${chart[@]}" --set snapshots=true
helm template --dry-run=server files "${chart[@]}" | accept
helm template --dry-run=server files "${chart[@]}" --set 'cluster={a:7000,b:7000}' | accept
awk '/^```/ { inside = /yaml/; next } inside' "$root/docs/reference/kubernetes.md" | accept

echo "== each pod is placed and bounded as the values say"
helm template --dry-run=server files "${chart[@]}" --values "$root/tests/kubernetes/values.yaml" >placed.yaml
accept <placed.yaml
for wanted in 5:pool 5:dedicated 5:files-first 6:77Mi 1:/var/cache 1:cache=/cache,cache_size=20G,nowriteback; do
    [ "$(grep -c "${wanted#*:}" placed.yaml)" = "${wanted%%:*}" ]
done
refused 'must be a size' helm template --dry-run=server files "${chart[@]}" \
    --values "$root/tests/kubernetes/values.yaml" --set driver.cache.size=much

echo "== upgrades that would endanger files are refused"
helm install files "${chart[@]}"
helm upgrade files "${chart[@]}" --set servers.data.count=4
refused 'drain and remove' helm upgrade files "${chart[@]}" --set servers.data.count=3
refused 'cannot change' helm upgrade files "${chart[@]}" --set servers.data.count=4,servers.meta.count=5

echo "== the configurations of the servers"
"$POHMELFS_BIN" keys init --hosts servers
"$POHMELFS_BIN" keys client nodes
for role in meta data; do
    kubectl get configmap "files-$role" --output "jsonpath={.data.files-$role-2\.toml}" >"$role.toml"
    "$POHMELFS_BIN" "$role" --config "$role.toml" --set key_file=pohmelfs-keys/servers.key --check
done
kubectl create secret generic pohmelfs-keys --from-file=pohmelfs-keys/{servers,admin,nodes}.key

echo "== upgrades of running servers"
helm uninstall files
kube-controller-manager --kubeconfig "$KUBECONFIG" --controllers statefulset --leader-elect=false --secure-port 0 &>controller.log &
PYTHONPATH=$root/tests python3 -B "$root/tests/kubernetes/upgrade.py" "$2" "$3" "${chart[0]}"
echo "all held"
