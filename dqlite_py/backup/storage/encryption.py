"""Encryption of backups to public keys in the age format (https://age-encryption.org/v1).

The library pyrage does the cryptography and is imported on first use. Every function blocks and
raises SnapshotRefused. No message contains a private key.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused, WriteFunction
from dqlite_py.lib.text_files import decode_bytes

ENCRYPTED_SUFFIX: Final = ".age"
PLAINTEXT: Final = "none"  # the list of recipients with which an operator asks for no encryption
MAGIC_BYTES: Final = 34  # of a file's beginning that ``is_encrypted`` needs
_MAGICS: Final = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")
_MAX_KEY_FILE_BYTES: Final = 1 << 20
_PRIVATE_KEY: Final = re.compile(r"AGE-SECRET-KEY-|AGE-PLUGIN-|PRIVATE KEY-----", re.IGNORECASE)
_PUBLIC_KEY: Final = re.compile(r"age1[0-9a-z]*\s*(,|$)|age1[0-9a-z]{50}|ssh-\w+\s", re.IGNORECASE)


class KeyRequired(SnapshotRefused):
    """A file is encrypted, and no private key was given or none of the given ones matches."""


class AgeRecipients(tuple[str, ...]):
    """The validated public keys to which backups are encrypted.

    If there are none, nothing is encrypted.
    """


@dataclass(frozen=True, slots=True, repr=False)
class AgeIdentities:
    """The private keys that decrypt backups, as objects of the library pyrage.

    ``repr`` does not reveal them. An empty set is falsy.
    """

    keys: Sequence[Any] = ()

    def __bool__(self) -> bool:
        return bool(self.keys)


NO_RECIPIENTS: Final = AgeRecipients()
NO_IDENTITIES: Final = AgeIdentities()


def _library() -> Any:
    try:
        import pyrage
    except ImportError:
        raise SnapshotRefused(
            reason="encrypted backups need the package pyrage: run `pip install '.[encryption]'` in a clone of "
            "dqlite_py"
        ) from None
    return pyrage


# --- keys -----------------------------------------------------------------------------------------
def parse_recipients(text: str) -> AgeRecipients:
    """Parse a comma-separated list of public keys and paths of recipients files.

    A key is an age key (``age1...``) or an SSH key (``ssh-ed25519 ...``, ``ssh-rsa ...``). Empty text and
    ``PLAINTEXT`` yield none. Any other text must yield a key, so a mistake never disables it.
    """
    if text in ("", PLAINTEXT):
        return NO_RECIPIENTS
    _refuse_private_key(text, "the list of recipients")
    keys = []
    for item in filter(None, map(str.strip, re.split(r"[,\n]", text))):
        if _PUBLIC_KEY.match(item):
            keys.append(_validated(item, f"the recipient {item}"))
        else:
            keys += _recipients_in(item)
    if not keys:
        raise SnapshotRefused(reason=f"the list of recipients '{text}' contains no public key")
    return AgeRecipients(dict.fromkeys(keys))


def _recipients_in(path: str) -> list[str]:
    text = _read_key_file(path, "recipients")
    _refuse_private_key(text, path)
    keys = [_validated(line, f"line {number} of {path}") for number, line in _key_lines(text)]
    if not keys:
        raise SnapshotRefused(reason=f"{path} contains no public key: add one key on each line")
    return keys


def _refuse_private_key(text: str, what: str) -> None:
    if _PRIVATE_KEY.search(text):
        raise SnapshotRefused(
            reason=f"{what} contains a private key: keep it off the servers, and pass its public key instead "
            "(`age-keygen -y KEY_FILE` prints it)"
        )


def _validated(key: str, what: str) -> str:
    try:
        _recipient(key)
    except _library().RecipientError as error:
        raise SnapshotRefused(
            reason=f"{what} is not a valid public key ({error}): use a key from `age-keygen` (age1...), or an "
            "ssh-ed25519 or ssh-rsa key"
        ) from None
    return key


def _recipient(key: str) -> Any:
    library = _library()
    return (library.ssh if key.startswith("ssh-") else library.x25519).Recipient.from_str(key)


def load_identities(paths: Sequence[str]) -> AgeIdentities:
    """Read private keys from files written by `age-keygen`, or from SSH private key files."""
    return AgeIdentities(tuple(key for path in paths for key in _identities_in(path)))


def _identities_in(path: str) -> list[Any]:
    if _PRIVATE_KEY.search(path):
        raise SnapshotRefused(reason="--identity takes the path of a key file, not the key itself")
    text, library = _read_key_file(path, "identity"), _library()
    lines = _key_lines(text)
    if lines and lines[0][1].startswith("-----BEGIN"):
        try:
            pem = "".join(f"{line}\n" for _, line in lines)
            return [library.ssh.Identity.from_buffer(pem.encode())]
        except library.IdentityError:
            raise SnapshotRefused(
                reason=f"{path} is not an ssh-ed25519 or ssh-rsa private key without a "
                "passphrase: remove the passphrase from a copy with `ssh-keygen -p`"
            ) from None
    keys = []
    for number, line in lines:
        try:
            keys.append(library.x25519.Identity.from_str(line))
        except library.IdentityError:
            problem = "a public key" if _PUBLIC_KEY.match(line) else "not a valid private key"
            raise SnapshotRefused(
                reason=f"line {number} of {path} is {problem}: --identity needs the file from "
                "`age-keygen`, with a line that starts with AGE-SECRET-KEY-1"
            ) from None
    if not keys:
        raise SnapshotRefused(reason=f"{path} contains no private key: check --identity")
    return keys


def _read_key_file(path: str, kind: str) -> str:
    """Return the text of a key file. Its comments may be in any encoding."""
    with storage.translate_os_errors(f"cannot read the {kind} file {path}"), open(path, "rb") as file:
        data = file.read(_MAX_KEY_FILE_BYTES + 1)
    if len(data) > _MAX_KEY_FILE_BYTES:
        raise SnapshotRefused(reason=f"{path} is too large to be a key file: check the path")
    text = decode_bytes(data, "replace").replace("\ufeff", "")  # joined files have several marks
    if is_encrypted(text.lstrip()[:MAGIC_BYTES].encode()):
        raise SnapshotRefused(reason=f"the {kind} file {path} is itself encrypted: decrypt it with `age -d` first")
    if "\0" in text:
        raise SnapshotRefused(reason=f"the {kind} file {path} contains zero bytes: save it as UTF-8")
    return text


def _key_lines(text: str) -> list[tuple[int, str]]:
    """Return the numbered lines that are not empty, without comments."""
    lines = (line.partition("#")[0].strip() for line in re.split(r"\r\n|\r|\n", text))
    return [(number, line) for number, line in enumerate(lines, 1) if line]


# --- data -----------------------------------------------------------------------------------------
def is_encrypted(beginning: bytes) -> bool:
    """Return whether data that starts with ``beginning`` is an age file."""
    return beginning.startswith(_MAGICS)


def encrypt_bytes(data: bytes, recipients: AgeRecipients) -> bytes:
    """Return ``data`` as an age file. ``recipients`` must not be empty."""
    chunks: list[bytes] = []
    encrypt([data], chunks.append, recipients)
    return b"".join(chunks)


def decrypt_bytes(data: bytes, identities: AgeIdentities, what: str) -> bytes:
    """Decrypt ``data``, a file in the age format, and return the plaintext.

    ``what`` is the file's name in error messages. Raises KeyRequired if no private key in
    ``identities`` matches.
    """
    chunks: list[bytes] = []
    decrypt([data], chunks.append, identities, what)
    return b"".join(chunks)


def encrypt(chunks: Iterable[bytes], write: WriteFunction, recipients: AgeRecipients) -> None:
    """Encrypt a stream in constant memory. Exceptions of ``chunks`` and ``write`` propagate."""
    library = _library()
    keys = [_recipient(key) for key in recipients]
    try:
        _Pipe(chunks, write).run(library.encrypt_io, keys)
    except library.EncryptError as error:
        raise SnapshotRefused(reason=f"cannot encrypt the backup: {error}") from error


def decrypt(chunks: Iterable[bytes], write: WriteFunction, identities: AgeIdentities, what: str) -> None:
    """Decrypt a stream in constant memory. Exceptions of ``chunks`` and ``write`` propagate.

    Raises KeyRequired if no identity matches. Damage is detected when it is reached, so the output
    is complete only if the function returns.
    """
    require_identities(identities, what)
    library, pipe = _library(), _Pipe(chunks, write)
    try:
        pipe.run(library.decrypt_io, list(identities.keys))
    except (library.DecryptError, OSError) as error:
        if error is pipe.failure:
            raise
        if "No matching keys" in str(error):
            raise KeyRequired(
                reason=f"{what} is encrypted to a different key: pass the private key of one of "
                "its recipients with --identity"
            ) from error
        reason = f"cannot decrypt {what}: it is damaged or truncated ({error})"
        raise SnapshotRefused(reason=" ".join(reason.split())) from error


def require_identities(identities: AgeIdentities, what: str) -> None:
    """Raise KeyRequired if no private key was given.

    ``what`` names the encrypted file in the message.
    """
    if not identities:
        raise KeyRequired(
            reason=f"{what} is encrypted: pass the private key file with --identity (for a server: --restore-identity)"
        )


class _Pipe:
    """A file-like adapter through which the encryption library pyrage reads and writes.

    pyrage converts exceptions of the adapter to text, and ignores a failure of the last write. The
    adapter therefore records the first exception, and raises it when pyrage returns.
    """

    def __init__(self, chunks: Iterable[bytes], write: WriteFunction) -> None:
        self._chunks = iter(chunks)
        self._chunk = io.BytesIO()
        self._write = write
        self.failure: BaseException | None = None

    def run(self, transform: Callable[[_Pipe, _Pipe, list[Any]], None], keys: list[Any]) -> None:
        """Encrypt or decrypt the whole stream by calling pyrage's function ``transform`` with
        ``keys``.

        If reading the input or writing the output failed, that original exception is raised.
        """
        try:
            transform(self, self, keys)
        finally:
            if self.failure is not None:
                raise self.failure

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes of input. The result is empty only at the end of the input."""
        try:
            while not (data := self._chunk.read(size)):
                chunk = next(self._chunks, None)
                if chunk is None:
                    break
                self._chunk = io.BytesIO(chunk)
        except BaseException as error:
            self.failure = self.failure or error
            raise
        return data

    def write(self, data: bytes) -> int:
        """Pass ``data`` to the output callback, unless an earlier read or write has failed."""
        try:
            if self.failure is None:
                self._write(data)
        except BaseException as error:
            self.failure = error
            raise
        return len(data)

    def flush(self) -> None:
        """Do nothing, because the pipe has no output buffer."""
