"""Compilation of the C++ CPU kernels when they are first used, targeting the instruction set of this machine."""

import ctypes
import functools
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

import jax
import jaxlib

from ddjax.backend.fallbacks import report_fallback
from ddjax.backend.host import cache_folder, is_private

_SOURCES = Path(__file__).parent
_OPTIONS = ("-std=c++17", "-O2", "-ffp-contract=fast", "-fopenmp-simd", "-shared", "-fPIC", "-pthread")
_TIMEOUT = 120  # seconds; compiling takes about ten
_LOADING = threading.Lock()
_libraries: dict[str, ctypes.CDLL] = {}  # XLA refuses a second copy of a kernel, which another thread may have built


@functools.cache
def load_kernels(source: str = "kernels") -> str:
    """Register the kernels in the file `<source>.cc` with XLA, compiling them unless the cache holds an intact copy.

    The compiler is `$CXX`, or else `c++`.

    Returns:
      An empty string on success; otherwise the reason for the failure, as a clause that can follow the word "because"
      in a message.
    """
    if platform.system() == "Windows":
        return "the kernels are not built on Windows"
    try:
        with _LOADING, tempfile.TemporaryDirectory(dir=(cache := cache_folder())) as work:
            path = (cache or Path(work)) / f"{source}-{_digest_build()}.so"
            if not _is_intact(path):
                compiler = shlex.split(os.environ.get("CXX") or "c++")
                if not (compiler and shutil.which(compiler[0])):
                    return "there is no C++ compiler"
                _compile_kernels(compiler, Path(work) / f"{source}.so").replace(path)  # others see only a whole file
            library = _libraries.setdefault(source, ctypes.CDLL(str(path)))
        for name in re.findall(r"^EXPORT\((\w+),", (_SOURCES / f"{source}.cc").read_text("utf-8"), re.MULTILINE):
            jax.ffi.register_ffi_target(f"ddjax_{name}", jax.ffi.pycapsule(library[f"ddjax_{name}"]), platform="cpu")
    except subprocess.CalledProcessError as error:
        lines = [line for line in error.stderr.splitlines() if "error" in line]
        reason = f"the C++ compiler failed ({lines[0] if lines else f'exit code {error.returncode}'})"
    except Exception as error:  # also of JAX's interface for foreign functions
        reason = f"the kernels could not be built or loaded ({error})"
    else:
        return ""
    report_fallback("the CPU kernels", RuntimeError(reason))
    return reason


def _is_intact(path: Path) -> bool:
    """Return whether a library is the user's own, and ends with the checksum that `_compile_kernels` appended."""
    try:
        content = path.read_bytes() if path.is_file() and is_private(path.lstat()) else b""
    except OSError:
        return False
    return hashlib.sha256(content[:-32]).digest() == content[-32:]


def _compile_kernels(compiler: list[str], path: Path) -> Path:
    native = "-mcpu=native" if platform.machine() in ("arm64", "aarch64") else "-march=native"
    command = [*compiler, native, *_OPTIONS, "-I", jax.ffi.include_dir(), "-o", str(path)]
    subprocess.run(
        [*command, str(_SOURCES / f"{path.stem}.cc")],
        check=True,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=_TIMEOUT,
    )
    content = path.read_bytes()
    path.write_bytes(content + hashlib.sha256(content).digest())
    path.chmod(0o700)
    return path


def _digest_build() -> str:
    """Return a hash that identifies a build of the kernels by its sources, XLA version, compiler and CPU features.

    The CPU features are included because different machines of a cluster may share one cache folder.
    """
    information = Path("/proc/cpuinfo")
    text = information.read_text("utf-8") if information.exists() else platform.node()
    features = re.findall(r"^(?:flags|Features)\s*:(.*)", text, re.MULTILINE)[:1] or [platform.node()]
    build = repr((features, platform.libc_ver(), jaxlib.__version__, os.environ.get("CXX"), _OPTIONS)).encode()
    sources = sorted(path for path in _SOURCES.iterdir() if path.suffix in (".cc", ".h"))
    return hashlib.sha256(build + b"".join(path.read_bytes() for path in sources)).hexdigest()[:16]
