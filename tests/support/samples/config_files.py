"""Sample configurations, and a helper that writes them."""

import json

SINGLE = {"address": "tcp://localhost:8089", "serviceName": "raft-daemon-1"}
TWO = ["tcp://localhost:8089", "tcp://localhost:8090"]
CLUSTER = {
    "serviceName": "raft-cluster-local",
    "description": "My Local 3-Node Raft Cluster",
    "nodes": [{"address": address, "clusterNodes": TWO} for address in TWO],
}


def write_config(directory, content, name="config.json"):
    path = directory / name
    path.write_text(json.dumps(content))
    return str(path)
