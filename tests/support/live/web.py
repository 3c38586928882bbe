"""Clusters with the HTTP server enabled, and a client for it."""

from __future__ import annotations

import contextlib
import http.client

from support.live.cluster import Cluster, free_ports

WAIT_TIMEOUT_S = 20


def web_cluster(directory, count, **settings):
    cluster = Cluster(directory, count, **settings)
    for host, port in zip(cluster.hosts, free_ports(count)):
        host.web = port
        host.settings["http"] = f"127.0.0.1:{port}"
        host.write_config()
    return cluster


def fetch(host, path, method="GET", **headers):
    connection = http.client.HTTPConnection("127.0.0.1", host.web, timeout=WAIT_TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request(method, path, headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read()
