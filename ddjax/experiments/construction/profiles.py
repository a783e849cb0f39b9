"""Hardware profiles for `--clock`: the compute speed, bandwidth, latency and power draw of the devices."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.errors import InputError
from ddjax.registry import Entry, Registry, number_in_range

_STREAM = 5  # number of the random stream of a run from which speeds are drawn
_WALL_TIMES = ("train", "compile")  # `seconds_train` is the time that the simulation itself takes

PROFILES: Registry[Entry] = Registry("profile")
PROFILE_FILES: Registry[Entry] = Registry("profile file")  # `build` is `(path, devices) → Profile`


class Profile(NamedTuple):
    """Hardware of the devices. Each field is a column of a profile file: a scalar, or `[N]` values, one per device.

    Attributes:
      gflops: training throughput, in 10⁹ floating-point operations per second.
      upload_mbps: upload bandwidth, in 10⁶ bits per second.
      download_mbps: download bandwidth, in 10⁶ bits per second.
      latency_ms: round-trip time between the device and a server, as reported by a speed test.
      compute_watts: power while the device computes, beyond that of an idle device.
      radio_watts: power while the device sends or receives, beyond that of an idle device.
      jitter: standard deviation of the logarithm of a random factor on the computing time of each job or round. A file
        need not have this column.
    """

    gflops: Any
    upload_mbps: Any
    download_mbps: Any
    latency_ms: Any
    compute_watts: Any
    radio_watts: Any
    jitter: Any = 0.0


def phones() -> Profile:
    """Return the profile of mid-range phones on mobile networks.

    - `gflops`: A Redmi Note 8 takes 588 ms for a step on 10 images with the CNN that LEAF uses for FEMNIST, a step of
      1.02 · 10⁹ operations (FLASH, WWW 2021, https://github.com/PKU-Chengxu/FLASH).
    - `compute_watts`: all cores of this phone at full speed, according to its Android power profile
      (https://github.com/trinket-devs/device_xiaomi_ginkgo).
    - speeds and latency: world means of the Speedtest Global Index of September 2020
      (https://my-financial-wealth.com/2020/10/25/the-global-mobile-and-broadband-internet-speed-ranking/).
    - `radio_watts`: median of a Galaxy S20 that sends 5 to 20 Mbps in a 5G network, in the data of "A Variegated Look
      at 5G in the Wild" (SIGCOMM 2021, https://github.com/SIGCOMM21-5G/artifact).
    """
    return Profile(1.7, 11.2, 36.0, 40.0, 3.7, 2.0)


def broadband() -> Profile:
    """Return the profile of Raspberry Pi 4 computers on home broadband, with Wi-Fi.

    - `gflops`: Linpack with a 64-bit system (https://feiereisen.net/?page_id=924).
    - `compute_watts`: 1280 mA with four busy cores, 575 mA at rest, at 5 V
      (https://linuxhint.com/power-consumption-raspberry-pi).
    - speeds and latency: world means for fixed networks, from the same source as in `phones`.
    - `radio_watts`: https://raspberrypi-5.com/questions/how-much-power-does-a-raspberry-pi-4-use.
    """
    return Profile(8.0, 45.7, 85.7, 21.0, 3.5, 0.7)


def lan() -> Profile:
    """Return the profile of Raspberry Pi 4 computers, as in `broadband`, but on a wired local network.

    - speeds: https://tomcore.io/docs/articles/RaspberryPI/raspberry-pi-4b-network-performance/.
    - `latency_ms`: below 1 ms in a healthy network, as in the example of
      https://www.simplified.guide/linux/network-latency-check.
    - `radio_watts`: from the same source as in `broadband`.
    """
    return Profile(8.0, 949.0, 949.0, 0.5, 3.5, 0.3)


for _build in (phones, broadband, lan):
    PROFILES.add(Entry(_build.__name__, _build))


def simulated_cost_labels(columns: Iterable[str]) -> dict[str, str]:
    """Return column name → axis label, for those `columns` that hold the simulated time or energy of a run."""
    labels = {}
    for profile in [name.removeprefix("joules_") for name in columns if name.startswith("joules_")]:
        labels[f"seconds_{profile}"] = f"time on {profile} (s)"
        labels[f"joules_{profile}"] = f"energy on {profile} (J per device)"
    return labels


def profile_files(clock: str) -> list[str]:
    """Return the paths of the files in `--clock`."""
    return [part for part in clock.split("+") if part.partition(":")[0] not in PROFILES and Path(part).suffix]


def load_profiles(clock: str, devices: int, seed: int = 0) -> dict[str, Profile]:
    """Load the profiles in a value of `--clock`, such as `phones+devices.csv`, and return them by name.

    `NAME:SPREAD:JITTER` makes the speeds of a registered profile log-normal; see `_spread_profile`.

    Raises:
      InputError: a profile's name is unknown, repeated or reserved, or a file is not a valid profile table.
    """
    if "," in clock:
        raise InputError(f"--clock={clock}: profiles are joined by +, as in phones+lan")
    profiles: dict[str, Profile] = {}
    files = profile_files(clock)
    for part in clock.split("+") if clock else ():
        name = Path(part).name.split(".")[0] if part in files else part.partition(":")[0]
        if name in profiles or name in _WALL_TIMES:
            raise InputError(
                f"--clock={clock}: the name {name!r} is taken, so its result columns would be ambiguous; rename it"
            )
        if part in files:
            (reader,) = PROFILE_FILES.entries()
            profiles[name] = reader.build(part, devices)
        else:
            profiles[name] = _spread_profile(part, devices, seed)
    return profiles


def _spread_profile(spec: str, devices: int, seed: int) -> Profile:
    """Build a registered profile. In `NAME:SPREAD:JITTER`, the profile's speeds are the medians of log-normal speeds.

    Each device's computing speed and its bandwidth get independent factors `exp(SPREAD · z)`, with standard normal `z`.
    """
    name, _, numbers = spec.partition(":")
    if not numbers or PROFILES[name].arguments:
        return PROFILES.parse(spec).build()
    try:
        spread, jitter = map(number_in_range(0, 3), [*numbers.split(":", 1), "0"][:2])
    except ValueError:
        raise InputError(
            f"--clock={spec}: write {name}:SPREAD or {name}:SPREAD:JITTER, with numbers from 0 to 3"
        ) from None
    profile = PROFILES[name].build()
    computing, link = np.exp(spread * np.random.default_rng([seed, _STREAM]).normal(size=(devices, 2))).T
    speeds = {"upload_mbps": profile.upload_mbps * link, "download_mbps": profile.download_mbps * link}
    return profile._replace(gflops=profile.gflops * computing, jitter=jitter, **speeds)
