"""A real OpenID Connect provider (npm's oidc-provider) on loopback, for the end-to-end suites.

with IdentityProvider({"member": Person(["blue-team"])}) as provider, Cluster() as cluster:
    config = provider.write_config([{"group": "blue-team", "role": "tenant", "tenant": "blue"}])
    provider.register(cluster.add("--config", config).address)

Its sign-in page has the field "Name" and the button "Sign in". A person's email address is NAME@example.com.
Any email address also works as a name: that person is verified and has no groups claim.
"""

import fcntl
import json
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal, Self

SOURCE = Path(__file__).parents[1] / "oidc"
CLIENT_ID = "holdfast"


@dataclass
class Person:
    groups: list[str] | None = None
    email_verified: bool = True
    # Claims to replace in the ID token, such as {"aud": "other"}. None removes one.
    id_token: dict[str, object] = field(default_factory=dict)
    # A rotated key is new and published; a forged one is new and has the current key's ID.
    signing_key: Literal["current", "rotated", "forged"] = "current"
    email: str | None = None


def install() -> Path:
    """Installs the locked packages into $CACHE unless they are there, and returns their directory."""
    default = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "holdfast-e2e"
    directory = Path(os.environ.get("CACHE", default)) / "oidc"
    lock, installed = (SOURCE / "package-lock.json").read_bytes(), directory / "installed"
    directory.mkdir(parents=True, exist_ok=True)
    # `npm ci` first deletes node_modules, which a suite in another lane may have just installed.
    with directory.with_suffix(".lock").open("w") as installing:
        fcntl.flock(installing, fcntl.LOCK_EX)
        if not installed.exists() or installed.read_bytes() != lock:
            shutil.copytree(SOURCE, directory, dirs_exist_ok=True)
            subprocess.run(["npm", "ci", "--silent", "--ignore-scripts"], cwd=directory, check=True)
            installed.write_bytes(lock)
    return directory


class IdentityProvider:
    """Leaving the `with` block stops the provider and deletes its files."""

    def __init__(self, people: Mapping[str, Person], redirect_uris: Sequence[str] = (), issuer_path: str = "") -> None:
        packages = install() / "node_modules"
        self.issuer_path = issuer_path
        self.people = dict(people)
        self.redirect_uris = list(redirect_uris)
        self.root = Path(tempfile.mkdtemp(prefix="hf-oidc-"))
        self.secret = self.root / "client-secret"
        self.secret.write_text(secrets.token_hex() + "\n")
        (self.root / "node_modules").symlink_to(packages.resolve())
        command = ["node", str(shutil.copy(SOURCE / "provider.mjs", self.root)), str(self.save())]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        issuer = next((line.split()[1] for line in self.process.stdout or () if line.startswith("issuer ")), None)
        if issuer is None:
            raise RuntimeError("the identity provider did not start")
        self.issuer: str = issuer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        shutil.rmtree(self.root)

    def stop(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()

    def save(self) -> Path:
        """Writes the settings, which the provider reads on each request."""
        settings = {
            "client_id": CLIENT_ID,
            "client_secret": self.secret.read_text().strip(),
            "issuer_path": self.issuer_path,
            "redirect_uris": self.redirect_uris,
            "people": {name: asdict(person) for name, person in self.people.items()},
        }
        draft = self.root / "settings.new"
        draft.write_text(json.dumps(settings))
        return draft.replace(self.root / "settings.json")

    def register(self, *addresses: str) -> None:
        """Allows the redirect URIs of the nodes at these `host:port` addresses."""
        self.redirect_uris += [f"https://{address}/v1/sign-in/oidc/callback" for address in addresses]
        self.save()

    def config(self, rules: Sequence[Mapping[str, str]], **settings: object) -> str:
        """Returns the `[oidc]` section of holdfast.toml."""
        keys = {"issuer": self.issuer, "client_id": CLIENT_ID, "client_secret_file": str(self.secret)}
        tables: list[tuple[str, Mapping[str, object]]] = [("[oidc]", {**keys, "name": "Test SSO", **settings})]
        tables += [("[[oidc.rules]]", rule) for rule in rules]
        lines = []
        for header, table in tables:
            lines += [header, *(f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in table.items())]
        return "\n".join(lines) + "\n"

    def write_config(self, rules: Sequence[Mapping[str, str]]) -> Path:
        """Writes a holdfast.toml with only that section, for `--config`."""
        path = self.root / "holdfast.toml"
        path.write_text(self.config(rules))
        return path
