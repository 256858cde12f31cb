"""Sends commands to a TPM over a character device or swtpm's Unix socket (TPM 2.0 Library, Part 3)."""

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

from souverix.tpm.errors import TpmCommandError, TpmError, TpmUnavailableError
from souverix.tpm.structures import Reader, StructureError, pack_tpm2b
from souverix.tpm.templates import ENDORSEMENT_HIERARCHY

# TPM_RS_PW, the password authorization session. The password is always empty.
PASSWORD = 0x40000009
# The trailing parameters of a key creation command: empty outsideInfo and creationPCR.
_NO_CREATION_DATA = bytes(6)
_HEADER = struct.Struct(">HII")
_NO_SESSIONS, _SESSIONS = 0x8001, 0x8002
# The size of the kernel's buffer.
_MAX_RESPONSE_BYTES = 4096
# TPM_RC_YIELDED, TESTING, NV_RATE and RETRY: transient errors after which the command can be retried.
_TRY_AGAIN = (0x908, 0x90A, 0x920, 0x922)
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.01, 1.0
_TRANSIENT_OBJECTS, _LOADED_SESSIONS = 0x80000000, 0x02000000
_DISABLED_MESSAGE = "the TPM or one of its hierarchies is disabled; enable it in the firmware setup"
_CAUSES = {
    0x00A: "the device is a TPM 1.2, but TPM 2.0 is required",
    0x01E: "the device is a TPM 1.2, but TPM 2.0 is required",
    0x085: _DISABLED_MESSAGE,
    0x0A2: "the endorsement hierarchy has a password; remove it with: tpm2_changeauth -c endorsement -p PASSWORD",
    0x100: _DISABLED_MESSAGE,
    0x101: "the TPM failed its self-test; power-cycle the machine, and replace the TPM if the error persists",
    0x921: (
        "the TPM is locked out after too many wrong passwords; wait, or run: tpm2_dictionarylockout --clear-lockout"
    ),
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


def encode_create_parameters(template: bytes) -> bytes:
    """Encodes the parameters for creating a passwordless key from a template."""
    return pack_tpm2b(bytes(4)) + pack_tpm2b(template) + _NO_CREATION_DATA


class Connection:
    """An open TPM connection; see `open_connection`. Methods raise TpmCommandError if the TPM returns an error."""

    def __init__(self, path: Path, descriptor: int, deadline_s: float) -> None:
        self._path = path
        self._descriptor = descriptor
        self._deadline_s = deadline_s
        self._loaded_handles: set[int] = set()

    def call(
        self, command: IntEnum, handles: Sequence[int] = (), parameters: bytes = b"", sessions: Sequence[int] = ()
    ) -> Reader:
        """Runs a command and returns a reader for its response parameters.

        Args:
            command: The command code.
            handles: The command's handle area.
            parameters: The encoded command parameters.
            sessions: The sessions that authorize the leading handles, in the same order.
        """
        response = self._run(command, handles, parameters, sessions)
        return Reader(response.read_bytes(response.read_uint(4))) if sessions else response

    def load(
        self, command: Command, handles: Sequence[int] = (), parameters: bytes = b"", sessions: Sequence[int] = ()
    ) -> int:
        """Runs a `command` that loads an object or session, and returns the handle. See `call` for the arguments.

        A TPM may have space for as few as three objects and three sessions.
        """
        handle = self._run(command, handles, parameters, sessions).read_uint(4)
        self._loaded_handles.add(handle)
        return handle

    def create_primary(self, template: bytes) -> int:
        """Loads the key that the TPM derives from the template and its endorsement seed."""
        return self.load(
            Command.CREATE_PRIMARY, [ENDORSEMENT_HIERARCHY], encode_create_parameters(template), [PASSWORD]
        )

    def read_public(self, handle: int) -> bytes:
        """Returns a key's TPMT_PUBLIC."""
        return self.call(Command.READ_PUBLIC, [handle]).read_tpm2b()

    def get_capability(self, capability: Capability, first_property: int, count: int) -> Reader:
        """Runs TPM2_GetCapability, and returns a reader for a list of up to `count` entries."""
        response = self.call(Command.GET_CAPABILITY, (), struct.pack(">III", capability, first_property, count))
        response.read_bytes(5)  # Skip the moreData and capability fields.
        return response

    def list_handles(self, first_handle: int, count: int) -> list[int]:
        """Returns up to `count` handles that are in use, starting at `first_handle` and of the same type."""
        response = self.get_capability(Capability.HANDLES, first_handle, count)
        return [response.read_uint(4) for _ in range(response.read_uint(4))]

    def unload(self, handle: int) -> None:
        """Flushes a handle returned by `load`. Does nothing for a persistent key."""
        if handle in self._loaded_handles:
            self._loaded_handles.remove(handle)
            self.call(Command.FLUSH_CONTEXT, (), handle.to_bytes(4))

    def unload_all(self) -> None:
        """Flushes all objects and sessions, including any left by a killed process. Requires exclusive TPM access."""
        for first_handle in (_TRANSIENT_OBJECTS, _LOADED_SESSIONS):
            for handle in self.list_handles(first_handle, 64):
                self.call(Command.FLUSH_CONTEXT, (), handle.to_bytes(4))

    def _run(self, command: IntEnum, handles: Sequence[int], parameters: bytes, sessions: Sequence[int]) -> Reader:
        body = b"".join(handle.to_bytes(4) for handle in handles)
        if sessions:
            # Empty nonce, continueSession set, empty password.
            authorization_area = b"".join(struct.pack(">IHBH", session, 0, 1, 0) for session in sessions)
            body += len(authorization_area).to_bytes(4) + authorization_area
        body += parameters
        tag = _SESSIONS if sessions else _NO_SESSIONS
        request = _HEADER.pack(tag, _HEADER.size + len(body), command) + body
        pause_s = _FIRST_PAUSE_S
        while True:
            response = self._exchange(request)
            response_code = _HEADER.unpack_from(response)[2]
            if not response_code:
                return Reader(response[_HEADER.size :])
            if response_code not in _TRY_AGAIN:
                raise self._build_command_error(command, response_code)
            time.sleep(min(pause_s, self._remaining_s()))
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _build_command_error(self, command: IntEnum, code: int) -> TpmCommandError:
        # If bit 7 is set, the code also identifies the offending argument. Mask that part out.
        base_code = code & 0xBF if code & 0x80 else code
        cause = _CAUSES.get(base_code, f"run `tpm2_rc_decode {code:#x}` for details")
        return TpmCommandError(f"the TPM at {self._path} rejected {command.name} ({code:#x}): {cause}", base_code)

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
                raise ConnectionError("the connection was closed")
            response += part
            if len(response) >= _HEADER.size:
                size_bytes = _HEADER.unpack_from(response)[1]
            if size_bytes > _MAX_RESPONSE_BYTES:
                raise StructureError("the response is not a valid TPM response")
        return response


@contextmanager
def open_connection(path: Path, timeout_s: float) -> Iterator[Connection]:
    """Opens the TPM for a sequence of commands with a total timeout of `timeout_s`. Raises TpmUnavailableError.

    Nothing remains loaded afterwards, so a TPM restart loses no state and other processes can use the device.
    """
    deadline_s = time.monotonic() + timeout_s
    try:
        descriptor = _open(path, timeout_s)
        try:
            connection = Connection(path, descriptor, deadline_s)
            if path.resolve().name.startswith("tpmrm") and path.is_char_device():
                # The kernel's resource manager isolates clients and cleans up after them.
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
        raise TpmUnavailableError(_describe_error(path, error, timeout_s)) from error


def _open(path: Path, timeout_s: float) -> int:
    mode = path.stat().st_mode
    if stat.S_ISCHR(mode):
        return os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_NOCTTY)
    if not stat.S_ISSOCK(mode):
        raise OSError("the path is neither a character device nor a socket")
    with socket.socket(socket.AF_UNIX) as stream:
        # swtpm serves one client at a time. With Python's own timeout, connect() would not wait for its turn.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", int(timeout_s) + 1, 0))
        stream.connect(str(path))
        return stream.detach()


def _describe_error(path: Path, error: Exception, timeout_s: float) -> str:
    match error:
        case FileNotFoundError():
            return f"no TPM found at {path}; check the path, and that the TPM is enabled in the firmware setup"
        case PermissionError(errno=errno.EPERM):
            return f"this service is not allowed to open the TPM at {path}; add DeviceAllow={path} to its systemd unit"
        case PermissionError():
            return f"permission denied opening the TPM at {path}; add the user to the device's group, usually tss"
        case TimeoutError() | BlockingIOError():
            return f"the TPM at {path} did not respond within {timeout_s:g} s"
    return f"failed to access the TPM at {path}: {getattr(error, 'strerror', None) or error}"
