#!/bin/sh -e
# The recipe's setup inserts a line above, which sets DIR, PROJECT and SERVICES.
# This can hang, because systemd does not start Docker while app.service stops.
ids() { timeout 15 docker ps -q -f label=com.docker.compose.project="$PROJECT" "$@"; }
never_restart() { ids -a | xargs -r docker update --restart=no; }
case $1 in
start)
    cd "$DIR"
    compose="docker compose"
    $compose version > /dev/null 2>&1 || compose=docker-compose
    # Without --no-deps, Compose 1 waits for dependencies that it has not started.
    # With it, Compose 2 fails if a service uses the volumes or network of one that does not exist yet.
    # shellcheck disable=SC2086  # SERVICES is a list.
    $compose -p "$PROJECT" up --no-start --no-deps $SERVICES || true
    $compose -p "$PROJECT" create
    never_restart
    $compose -p "$PROJECT" up -d --no-recreate
    for _ in $(seq 10); do  # A service may exit until its database is ready.
        sleep 5
        $0 monitor && exit
        # shellcheck disable=SC2086  # SERVICES is a list.
        $compose -p "$PROJECT" up -d --no-recreate --no-deps $SERVICES
    done
    exit 1 ;;
stop)
    until running=$(ids) && echo "$running" | xargs -r docker stop -t 10; do
        # If Docker is down, it is enough that no container is left at all.
        pgrep -u root -f 'containerd-shim.* moby' || exit 0
        sleep 1
    done
    never_restart || true ;;  # It fails for a container that is being removed.
monitor)
    for service in $SERVICES; do
        [ "$(ids -f label=com.docker.compose.service="$service")" ] || { echo "$service is down"; exit 1; }
    done
    # Running Compose by hand brings the restart policy back.
    # shellcheck disable=SC2046  # There is one ID for each container.
    if docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' $(ids) | grep -qvx no; then
        never_restart
    fi ;;
check)
    running=$(ids)
    if [ "$running" ] && systemctl show -P ActiveState app | grep -qxE 'inactive|failed'; then
        echo "containers run without app.service; run: $0 stop"
        exit 1
    fi ;;
esac
