"""The password of a built-in agent, which a deployment adds to the operator's directory."""

import json

import pytest

from raftctl.cli.deploy.cluster_secret import SiteSecret
from raftctl.cli.deploy.directory import read_directory
from raftctl.cli.deploy.messages import HostSurvey


@pytest.mark.parametrize(("held", "is_dry_run"), [(b"", False), (b"in use\n", False), (b"", True)])
def test_a_missing_password_is_deployed_and_saved_only_after_the_checks(tmp_path, capfd, held, is_dry_run):
    config = {"clusterNodes": ["h1", "h2"], "witness": "h3", "replication": "redis-agent"}
    (tmp_path / "config.json").write_text(json.dumps(config))
    path = tmp_path / "redis.password"
    secret = SiteSecret(read_directory(str(tmp_path)), [], is_dry_run=is_dry_run)
    site = secret.add_password({"h1": HostSurvey(), "h2": HostSurvey(password=held)})
    content = site.files["h1"][path.name].content
    assert content == held if held else len(content) == 33
    assert not path.exists()

    secret.save()
    assert f"password for Redis as {path}" in capfd.readouterr().err
    if is_dry_run:
        assert not path.exists()
    else:
        assert path.stat().st_mode & 0o777 == 0o600 and read_directory(str(tmp_path)) == site
