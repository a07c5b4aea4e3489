"""Runs a pod's container as a process, with the command, variables, volumes and user of its spec."""

import base64
import os
import re
import shlex
from pathlib import Path
from typing import Any

from control_plane import CORE, ControlPlane

SYSTEM_PATHS = (
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/proc",
    "/dev/null",
    "/dev/urandom",
    "/etc/hosts",
    "/etc/nsswitch.conf",
)


class Container:
    def __init__(self, api: ControlPlane, pod: Any, home: Path, program: Path) -> None:
        self._api, self._pod, self._home = api, pod, home
        self._security = pod["spec"]["securityContext"]
        (self.spec,) = pod["spec"]["containers"]
        self._variables = {it["name"]: self._value(it) for it in self.spec["env"]}
        self._mounts = [(Path(it), it, "ro") for it in SYSTEM_PATHS if Path(it).exists()]
        self._mounts.append((program, "/opt/quorate", "ro"))
        volumes = {it["name"]: it for it in pod["spec"]["volumes"]}
        for mount in self.spec["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            self._mounts.append((self._volume(volumes[mount["name"]]), mount["mountPath"], mode))

    def command(self) -> list[str]:
        words = self.spec["command"] + self.spec["args"]
        return [re.sub(r"\$\((\w+)\)", lambda it: self._variables.get(it[1], it[0]), word) for word in words]

    def launcher(self) -> list[str]:
        """Returns the words that run a command in the container, where only volumes are writable."""
        root, lines = self._home / "root", []
        for source, path, mode in self._mounts:
            target = root / path.lstrip("/")
            (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
            lines.append(shlex.join(["mount", "--bind", "-o", mode, str(source), str(target)]))
        user = "--userspec={runAsUser}:{runAsGroup} --groups={fsGroup}".format(**self._security).split()
        mount = ["unshare", "--mount", "sh", "-ec", "\n".join([*lines, 'exec "$@"']), "sh"]
        variables = [f"{name}={value}" for name, value in self._variables.items()]
        env = ["env", "-i", f"--chdir={self.spec.get('workingDir', '/')}", "PATH=/opt:/usr/bin:/bin"]
        return [*mount, "chroot", *user, str(root), *env, *variables]

    def _value(self, variable: Any) -> str:
        if "value" in variable:
            return str(variable["value"])
        metadata, path = self._pod["metadata"], variable["valueFrom"]["fieldRef"]["fieldPath"]
        label = re.fullmatch(r"metadata\.labels\['(.*)'\]", path)
        return str(metadata["labels"].get(label[1], "") if label else metadata[path.removeprefix("metadata.")])

    def _volume(self, volume: Any) -> Path:
        if secret := volume.get("secret"):
            path = self._home / str(volume["name"])
            path.mkdir(parents=True)
            for name, data in self._api.get(f"{CORE}/secrets/{secret['secretName']}")["data"].items():
                (path / name).write_bytes(base64.b64decode(data))
                self._grant(path / name, secret["defaultMode"])
            return path
        claim = self._api.get(f"{CORE}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
        bound = self._api.get(f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}")
        path = Path(bound["spec"]["hostPath"]["path"])
        (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        self._grant(path, 0o2775)
        return path

    def _grant(self, path: Path, mode: int) -> None:
        os.chown(path, 0, self._security["fsGroup"])
        path.chmod(mode)
