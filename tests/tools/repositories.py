"""Runs git in a test's own repository, and has the environment for pytest there."""

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
# The frameworks' plugins would take seconds to load in each worker.
PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
ENVIRONMENT = {**os.environ, **PLUGINS, "PYTHONPATH": str(ROOT)}


def git(*arguments):
    identity = ["-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *arguments], check=True, capture_output=True)


def commit():
    git("add", ".")
    git("commit", "-m", "change")
