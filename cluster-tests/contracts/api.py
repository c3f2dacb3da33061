"""Checks a lab node against the OpenAPI description that it serves. The argument is its control socket."""
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx
import jsonschema
import openapi_spec_validator

http = httpx.Client(transport=httpx.HTTPTransport(uds=sys.argv[1]), base_url="http://localhost", timeout=60)
document = http.get("/v1/openapi.json").json()
openapi_spec_validator.validate(document)


def check(method, path, status=200, **request):
    """Validates and returns a response, or the first line of a stream."""
    responses = document["paths"][path][method]["responses"]
    with http.stream(method, path, **request) as response:
        assert response.status_code == status, (path, response.status_code, response.read())
        media_type = response.headers["content-type"].split(";")[0]
        schema = responses["200" if status == 200 else "default"]["content"][media_type]["schema"]
        text = next(response.iter_lines())
    value = json.loads(text) if "json" in media_type else text
    jsonschema.Draft202012Validator({**schema, "components": document["components"]}).validate(value)
    return value


def use_generated_client(directory):
    Path(directory, "openapi.json").write_text(json.dumps(document))
    Path(directory, "config.json").write_text('{"post_hooks": []}')
    arguments = "generate --path openapi.json --config config.json --meta none".split()
    subprocess.run([sys.executable, "-m", "openapi_python_client", *arguments], cwd=directory, check=True)
    sys.path.insert(0, directory)
    from tidegate_client import Client, models
    from tidegate_client.api.default import apply_policy, block, policy_text, status

    client = Client("http://localhost").set_httpx_client(http)
    assert isinstance(status.sync(client=client), models.Status)
    text = policy_text.sync(client=client).text + '\n[[zone]]\nname = "generated"\nservices = []\n'
    applied = apply_policy.sync(client=client, body=models.ApplyRequest(file="policy.toml", text=text))
    assert isinstance(applied, models.PolicyChangeResponse), applied
    assert '"generated"' in policy_text.sync(client=client).text
    blocked = block.sync(client=client, body=models.BlockRequest(prefix="198.51.100.7/32"))
    assert [it.prefix for it in blocked.blocks] == ["198.51.100.7/32"]


with tempfile.TemporaryDirectory() as temporary:
    use_generated_client(temporary)

parameters = {
    "/v1/session": {"id": check("get", "/v1/sessions")["session"]["id"]},
    "/v1/sessions/top": {"over_ms": 100},
    "/v1/explain": {"protocol": "tcp", "source": "10.81.1.10", "destination": "10.81.2.10", "destination_port": 80},
    "/v1/explain/host": {"address": "10.81.1.10"},
    "/v1/events/watch": {"since": "1h"},
    "/v1/policy": {"effective": True, "usage": True},
}
for route, methods in document["paths"].items():
    if "get" in methods:
        check("get", route, params=parameters.get(route))

check("post", "/v1/policy/backup", json={})
candidate = {"file": "policy.toml", "text": check("get", "/v1/policy/text")["text"], "flow": parameters["/v1/explain"]}
assert check("post", "/v1/explain/candidate", json=candidate)["nodes"][0]["verdict"] == "permit"
assert check("post", "/v1/explain/candidate", 400, json={**candidate, "text": "[tpc]"})["diagnostics"]
check("post", "/v1/drills/plan", json={"name": "switchover"})
check("post", "/v1/sessions/clear", json={"query": {"protocol": "udp"}, "preview": True})
check("post", "/v1/blocks/end", json={"prefix": "198.51.100.7/32"})
assert check("post", "/v1/policy/apply", 400, json={"file": "policy.toml", "text": "[tpc]"})["diagnostics"]
check("get", "/v1/sessions", 400, params={"limit": "many"})
check("post", "/v1/drain", 413, content=" " * 70_000)
assert http.get("/v1/drain").json()["exit"] == "usage"

# Fields are never ignored silently.
check("post", "/v1/drain", 400, json={"drained": True, "node": "node2"})
check("post", "/v1/blocks/begin", 400, json={"prefix": "198.51.100.8/32", "for": "1h"})
check("post", "/v1/sessions/clear", 400, params={"dry_run": True}, json={"all": True})
check("get", "/v1/status", 400, params={"node": "node2"})
assert check("get", "/v1/blocks")["blocks"] == []
assert "colour" in check("post", "/v1/drain", json={"drained": False, "colour": 1})["warning"]
assert "warning" not in check("get", "/v1/cluster/impact", params={"node": "node2"})
