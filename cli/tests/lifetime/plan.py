"""Draws the steps of a life from its seed, and plays them."""

import signal
import traceback
from collections.abc import Container
from random import Random
from types import ModuleType

from . import disasters, ends, faults, history, topology, upkeep, work
from .failures import PATIENCE, Ended, Failure, Rule
from .life import STEPS, Life

# The share of each module among the steps.
SHARES = {work: 3.0, history: 2.5, upkeep: 1.5, topology: 1.5, faults: 1.5}
# Seconds after which a step counts as hung.
STEP_LIMIT = int(4 * PATIENCE)


def begins_with_setup(seed: int) -> bool:
    return seed % 2 == 1


def draw(seed: int, *, is_short: bool) -> list[str]:
    random = Random(seed)

    def weights(module: ModuleType) -> dict[str, float]:
        own = {name: one for name, one in STEPS.items() if one.play.__module__ == module.__name__}
        own = {name: one for name, one in own.items() if not (is_short and one.is_slow)}
        own = {name: one for name, one in own.items() if not (one.is_by_hand and begins_with_setup(seed))}
        return {name: one.weight / sum(other.weight for other in own.values()) for name, one in own.items()}

    # Each life favours other steps, so that some repeat and meet which an even mix would seldom bring together.
    mix = {
        name: share * weight * random.choice([0.1, 1, 1, 3])
        for module, share in SHARES.items()
        for name, weight in weights(module).items()
    }

    def some(among: dict[str, float], count: int) -> list[str]:
        return random.choices(list(among), list(among.values()), k=count)

    steps = [ends.set_up.__name__]
    for length in [8] if is_short else random.choice([[30], [30], [20, 10]]):
        years, [disaster] = some(mix, length), some(weights(disasters), 1)
        if disaster == disasters.lose_all_nodes_and_start_an_old_image.__name__:
            years.insert(random.randrange(length), disasters.take_a_disk_image.__name__)
        steps += [*years, disaster]
    waits = not is_short and random.random() < 0.6
    last = ends.delete_everything_and_wait if waits else ends.delete_everything_and_switch_off
    return [*steps, work.create_files.__name__, *some(mix, 1 if is_short else 6), last.__name__]


def play(life: Life, seed: int, steps: list[str], skipped: Container[int]) -> None:
    """Leaves what it finds in `life.failures`."""

    def hang(*_: object) -> None:
        raise Failure(Rule.WORKS, "a step hangs", "".join(traceback.format_stack(limit=8)))

    signal.signal(signal.SIGALRM, hang)
    try:
        for number, name in enumerate(steps):
            if number not in skipped:
                signal.alarm(STEP_LIMIT)
                life.step, life.random, life.site.said = f"{number} {name}", Random(f"{seed} {number}"), ""
                life.site.note(f"== step {life.step}")
                STEPS[name].play(life)
                if STEPS[name].play.__module__ not in (work.__name__, ends.__name__):
                    life.check_protections(STEPS[name].lowers)
                life.check_secrets()
    except Ended:
        pass
    except Failure as failure:
        life.report(failure)
    except Exception as error:  # noqa: BLE001
        # Most are errors of calls on a mount or of S3 requests.
        kind = error.strerror if isinstance(error, OSError) else type(error).__name__
        life.report(Failure(Rule.WORKS, f"a call fails: {kind}", traceback.format_exc(limit=-4)))
    finally:
        signal.alarm(0)
