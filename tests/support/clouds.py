"""Keeps the clients of clouds in tests from reaching a real service.

Such clients read credentials and addresses from the environment. If they find none, some ask the metadata
service of the machine's cloud. A test that needs a bucket sets fake credentials and its own server's address.
"""

from __future__ import annotations

import os

_PREFIXES = ("AWS_", "GOOGLE_", "GCE_", "AZURE_", "OPENAI_", "ANTHROPIC_", "LANGSMITH_", "LANGCHAIN_")
NOWHERE = "127.0.0.1:1"
"""An address of this machine that refuses connections."""
_SETTINGS = {
    "AWS_EC2_METADATA_DISABLED": "true",  # for boto3
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_METADATA_ENDPOINT": f"http://{NOWHERE}",  # this and the next three are for obstore
    "GCE_METADATA_HOST": NOWHERE,
    "GCE_METADATA_IP": NOWHERE,
    "AZURE_MSI_ENDPOINT": f"http://{NOWHERE}",
    "OPENAI_BASE_URL": f"http://{NOWHERE}/v1",
    "ANTHROPIC_BASE_URL": f"http://{NOWHERE}",
}


def keep_clouds_away() -> None:
    """Remove the developer's credentials from the environment. Point default addresses at loopback."""
    for name in [name for name in os.environ if name.startswith(_PREFIXES)]:
        del os.environ[name]
    os.environ.update(_SETTINGS)
