"""Commands to a TPM, over a character device or swtpm's Unix socket (Part 3)."""

import errno
import os
import select
import socket
import stat
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path

from souverix.tpm.errors import TpmError, TpmRefusedError, TpmUnavailableError
from souverix.tpm.structures import Reader, StructureError, sized
from souverix.tpm.templates import ENDORSEMENT_HIERARCHY

# The session that gives an empty password.
PASSWORD = 0x40000009
# The end of the parameters of a command that makes a key: no outside data, no PCRs.
_NO_CREATION_DATA = bytes(6)
_HEADER = struct.Struct(">HII")
_NO_SESSIONS, _SESSIONS = 0x8001, 0x8002
# The size of the kernel's buffer.
_MAX_RESPONSE_BYTES = 4096
# TPM_RC_YIELDED, TESTING, NV_RATE and RETRY: the same command will work later.
_TRY_AGAIN = (0x908, 0x90A, 0x920, 0x922)
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.01, 1.0
_TRANSIENT_OBJECTS, _LOADED_SESSIONS = 0x80000000, 0x02000000
_SWITCHED_OFF = (
    "it is switched off, wholly or in part. Enable it and its hierarchies in the firmware's setup"
)
_CAUSES = {
    0x00A: "it is a TPM 1.2, and a TPM 2.0 is needed",
    0x01E: "it is a TPM 1.2, and a TPM 2.0 is needed",
    0x085: _SWITCHED_OFF,
    0x0A2: "its endorsement hierarchy has a password. Remove it: tpm2_changeauth -c endorsement -p PASSWORD",
    0x100: _SWITCHED_OFF,
    0x101: "it has failed its self-test. Switch the machine off and on; if that does not help, replace the TPM",
    0x921: "it is locked after wrong passwords. Wait, or run: tpm2_dictionarylockout --clear-lockout",
}


class Command(IntEnum):
    """Values of TPM_CC."""

    CREATE_PRIMARY = 0x131
    ACTIVATE_CREDENTIAL = 0x147
    CERTIFY = 0x148
    NV_READ = 0x14E
    POLICY_SECRET = 0x151
    CREATE = 0x153
    ECDH_ZGEN = 0x154
    LOAD = 0x157
    QUOTE = 0x158
    SIGN = 0x15D
    CONTEXT_LOAD = 0x161
    CONTEXT_SAVE = 0x162
    FLUSH_CONTEXT = 0x165
    NV_READ_PUBLIC = 0x169
    POLICY_OR = 0x171
    READ_PUBLIC = 0x173
    START_AUTH_SESSION = 0x176
    GET_CAPABILITY = 0x17A
    PCR_READ = 0x17E


class Capability(IntEnum):
    """Values of TPM_CAP."""

    HANDLES = 1
    PCRS = 5
    PROPERTIES = 6


def creation(template: bytes) -> bytes:
    """The parameters that make a key without a password from the template."""
    return sized(bytes(4)) + sized(template) + _NO_CREATION_DATA


class Connection:
    """An open TPM: see `connected`. Each method raises TpmRefusedError if the TPM answers with an error."""

    def __init__(self, path: Path, descriptor: int, deadline_s: float) -> None:
        self._path = path
        self._descriptor = descriptor
        self._deadline_s = deadline_s
        self._loaded: set[int] = set()

    def call(
        self,
        command: IntEnum,
        handles: Sequence[int] = (),
        parameters: bytes = b"",
        sessions: Sequence[int] = (),
    ) -> Reader:
        """Runs a command, and returns its results. `sessions` authorize the first handles."""
        response = self._run(command, handles, parameters, sessions)
        return Reader(response.take(response.number(4))) if sessions else response

    def load(
        self,
        command: Command,
        handles: Sequence[int] = (),
        parameters: bytes = b"",
        sessions: Sequence[int] = (),
    ) -> int:
        """Runs a command that loads an object or a session, and returns its handle. A TPM has room for three each."""
        handle = self._run(command, handles, parameters, sessions).number(4)
        self._loaded.add(handle)
        return handle

    def primary(self, template: bytes) -> int:
        """Loads the key that the TPM derives from the template and its endorsement seed."""
        return self.load(
            Command.CREATE_PRIMARY, [ENDORSEMENT_HIERARCHY], creation(template), [PASSWORD]
        )

    def public(self, handle: int) -> bytes:
        """The TPMT_PUBLIC of a key."""
        return self.call(Command.READ_PUBLIC, [handle]).sized()

    def capability(self, capability: Capability, first: int, count: int) -> Reader:
        """A list of at most `count` entries that describe the TPM."""
        results = self.call(
            Command.GET_CAPABILITY, (), struct.pack(">III", capability, first, count)
        )
        results.take(5)  # whether there are more, and the capability
        return results

    def handles(self, first: int, count: int) -> list[int]:
        """The handles of one type that are in use, from `first` on."""
        results = self.capability(Capability.HANDLES, first, count)
        return [results.number(4) for _ in range(results.number(4))]

    def unload(self, handle: int) -> None:
        """Frees the room of what `load` has returned. Leaves a persistent key alone."""
        if handle in self._loaded:
            self._loaded.remove(handle)
            self.call(Command.FLUSH_CONTEXT, (), handle.to_bytes(4))

    def unload_all(self) -> None:
        """Frees all that is loaded, also what a killed process has left. Only for a TPM that is not shared."""
        for first in (_TRANSIENT_OBJECTS, _LOADED_SESSIONS):
            for handle in self.handles(first, 64):
                self.call(Command.FLUSH_CONTEXT, (), handle.to_bytes(4))

    def _run(
        self, command: IntEnum, handles: Sequence[int], parameters: bytes, sessions: Sequence[int]
    ) -> Reader:
        body = b"".join(handle.to_bytes(4) for handle in handles)
        if sessions:
            # No nonce, the session continues, and no password.
            area = b"".join(struct.pack(">IHBH", session, 0, 1, 0) for session in sessions)
            body += len(area).to_bytes(4) + area
        body += parameters
        tag = _SESSIONS if sessions else _NO_SESSIONS
        request = _HEADER.pack(tag, _HEADER.size + len(body), command) + body
        pause_s = _FIRST_PAUSE_S
        while True:
            response = self._exchange(request)
            code = _HEADER.unpack_from(response)[2]
            if not code:
                return Reader(response[_HEADER.size :])
            if code not in _TRY_AGAIN:
                raise self._refusal(command, code)
            time.sleep(min(pause_s, self._remaining_s()))
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _refusal(self, command: IntEnum, code: int) -> TpmRefusedError:
        # With bit 7, the other bits say which argument is meant.
        plain = code & 0xBF if code & 0x80 else code
        cause = _CAUSES.get(plain, f"`tpm2_rc_decode {code:#x}` tells why")
        return TpmRefusedError(
            f"the TPM at {self._path} refuses {command.name} ({code:#x}): {cause}", plain
        )

    def _remaining_s(self) -> float:
        if (remaining_s := self._deadline_s - time.monotonic()) <= 0:
            raise TimeoutError
        return remaining_s

    def _exchange(self, request: bytes) -> bytes:
        self._remaining_s()
        os.write(self._descriptor, request)
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        response, size_bytes = b"", _HEADER.size
        while len(response) < size_bytes:
            if not poll.poll(1000 * self._remaining_s()):
                raise TimeoutError
            if not (part := os.read(self._descriptor, _MAX_RESPONSE_BYTES)):
                raise ConnectionError("it has closed the connection")
            response += part
            if len(response) >= _HEADER.size:
                size_bytes = _HEADER.unpack_from(response)[1]
            if size_bytes > _MAX_RESPONSE_BYTES:
                raise StructureError("its response is not that of a TPM")
        return response


@contextmanager
def connected(path: Path, timeout_s: float) -> Iterator[Connection]:
    """Opens the TPM for a few commands, which may take `timeout_s` together. Raises TpmUnavailableError.

    Nothing stays loaded afterwards. So a restart of the TPM loses nothing, and other processes get their turn.
    """
    deadline_s = time.monotonic() + timeout_s
    try:
        descriptor = _open(path, timeout_s)
        try:
            connection = Connection(path, descriptor, deadline_s)
            if path.resolve().name.startswith("tpmrm") and path.is_char_device():
                # The kernel's resource manager keeps its users apart, and cleans up after each.
                yield connection
                return
            connection.unload_all()
            try:
                yield connection
            finally:
                with suppress(OSError, StructureError, TpmError):
                    connection.unload_all()
        finally:
            os.close(descriptor)
    except (OSError, StructureError) as error:
        raise TpmUnavailableError(_explained(path, error, timeout_s)) from error


def _open(path: Path, timeout_s: float) -> int:
    mode = path.stat().st_mode
    if stat.S_ISCHR(mode):
        return os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_NOCTTY)
    if not stat.S_ISSOCK(mode):
        raise OSError("it is neither a character device nor a socket")
    with socket.socket(socket.AF_UNIX) as stream:
        # swtpm serves one client at a time. With Python's own timeout, connect() would not wait for its turn.
        stream.setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", int(timeout_s) + 1, 0)
        )
        stream.connect(str(path))
        return stream.detach()


def _explained(path: Path, error: Exception, timeout_s: float) -> str:
    match error:
        case FileNotFoundError():
            return f"there is no TPM at {path}. Check the path, and that the firmware's setup enables the TPM"
        case PermissionError(errno=errno.EPERM):
            return (
                f"this service may not open the TPM at {path}. Add DeviceAllow={path} to its unit"
            )
        case PermissionError():
            return f"this user may not open the TPM at {path}. Add the user to the device's group, usually tss"
        case TimeoutError() | BlockingIOError():
            return f"the TPM at {path} has not answered within {timeout_s:g} s"
    return f"the TPM at {path} cannot be used: {getattr(error, 'strerror', None) or error}"
