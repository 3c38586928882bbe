"""A Redfish service in front of the lab's power switch, with as much of the API as `fence_redfish` uses."""

from harness import power_switch
from harness.hosts import ETC, PORT, wait_for

HTTPS_PORT = 8443
# The system /NAME is the host NAME. The switch cannot be queried, so a host is reported as off only once,
# after the switch has confirmed it.
SERVER = f"""\
import base64, http.server, json, socket, ssl, sys
LOGIN = "Basic " + base64.b64encode(f"fence:{{sys.argv[1]}}".encode()).decode()
off = set()
class Service(http.server.BaseHTTPRequestHandler):
    def reply(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", len(json.dumps(body)))
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())
    def do_GET(self):
        if self.headers["Authorization"] != LOGIN:
            return self.reply(401, {{}})
        actions = {{"#ComputerSystem.Reset": {{"target": self.path}}}}
        self.reply(200, {{"PowerState": "Off" if self.path in off else "On", "Actions": actions}})
        off.discard(self.path)
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.headers["Authorization"] != LOGIN or request["ResetType"] != "ForceOff":
            return self.reply(400, {{}})
        with socket.create_connection(("op", {power_switch.PORT})) as switch:
            switch.sendall(f"tcp:/{{self.path}}:{PORT}\\n".encode())
            if switch.makefile().readline().strip() == "off":
                off.add(self.path)
        self.reply(200, {{}})
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("{ETC}secret")
server = http.server.HTTPServer(("", {HTTPS_PORT}), Service)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def start(lab, server, password):
    """Run the service on the host `server`, whose secret serves as the TLS certificate."""
    lab.write(server, {"redfish.py": (SERVER, 0o644)})
    lab.run(server, f"systemd-run python3 {ETC}redfish.py {password}", quiet=True)
    wait_for("Redfish listens", lambda: lab.run(server, f"ss -Hlt sport = {HTTPS_PORT}", quiet=True))


def options(server, host, password):
    """Return the options with which `fence_redfish` controls `host`, without a final newline."""
    login = f"username=fence\npassword={password}"
    return f"ip={server}\nipport={HTTPS_PORT}\nssl_insecure=1\nsystems_uri=/{host}\n{login}"
