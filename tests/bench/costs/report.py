"""The tables of the suite, and its targets."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from .measure import Cost
from .rows import GROWTH, Bytes, Row

COST_PER_ITEM_MAX = 1.3
# A request that makes more round trips for each further item handles too few items at once.
ROUND_TRIPS_PER_ITEM_MAX = 0.1
GAPS_LISTED = 10

SIZED_COLUMNS = ("Rounds", "Round trips", "Time, ms", "CPU, ms", "MinIO's CPU over ours")
COLUMNS = (
    *("Operation", "Usual size"),
    *(title for name in SIZED_COLUMNS for title in (name, f"{GROWTH}x")),
    f"CPU per item at {GROWTH}x",
)


class Gap(NamedTuple):
    """A figure of a row, with the factor by which it misses its target. A factor up to 1 meets the target."""

    factor: float
    description: str


class Result(NamedTuple):
    interface: str
    row: Row[Any]
    costs: list[Cost]

    def cost_per_item(self) -> float | None:
        """Returns the CPU per item at the large size, over that at the usual size."""
        return self.costs[1].cpu / self.costs[0].cpu / self.row.size.handled_growth() if self.row.size else None

    def gaps(self) -> Iterator[Gap]:
        if (ratio := self.cost_per_item()) is not None:
            yield Gap(ratio / COST_PER_ITEM_MAX, f"{ratio:.2f} times the CPU per item at {GROWTH}x")
        for cost, where in zip(self.costs, ("", f" at {GROWTH}x"), strict=False):
            if cost.minio_cpu:
                yield Gap(cost.cpu / cost.minio_cpu, f"{cost.cpu / cost.minio_cpu:.2f} times MinIO's CPU{where}")
        trips = [cost.round_trips for cost in self.costs if cost.round_trips is not None]
        if trips and self.row.size and not isinstance(self.row.size, Bytes):
            per_item = (trips[1] - trips[0]) / (self.row.size.usual * (GROWTH - 1))
            yield Gap(per_item / ROUND_TRIPS_PER_ITEM_MAX, f"{per_item:.2f} round trips per further item")


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(title: str, *columns: str) -> None:
    print(f"\n### {title}\n")
    print_row(*columns)
    print("|---" * len(columns) + "|")


def figure(value: float | None, decimals: int, *, is_gap: bool = False) -> str:
    if value is None:
        return ""
    number = f"{value:,.{decimals if value < 100 else 0}f}"
    return f"**{number}**" if is_gap else number


def sized_cells(cost: Cost) -> list[str]:
    minio = cost.minio_cpu and cost.minio_cpu / cost.cpu
    return [
        *(figure(cost.rounds, 1), figure(cost.round_trips, 1)),
        *(figure(cost.seconds * 1000, 2), figure(cost.cpu * 1000, 2)),
        figure(minio, 2, is_gap=minio is not None and minio < 1),
    ]


def print_result(result: Result) -> None:
    usual = sized_cells(result.costs[0])
    large = sized_cells(result.costs[1]) if result.row.size else [""] * len(usual)
    ratio = result.cost_per_item()
    print_row(
        *(result.row.name, result.row.size or ""),
        *(cell for pair in zip(usual, large, strict=True) for cell in pair),
        figure(ratio, 2, is_gap=ratio is not None and ratio > COST_PER_ITEM_MAX),
    )


def print_worst_gaps(results: list[Result]) -> None:
    """Prints the worst gap of each of the worst rows."""
    worst = [(max(gaps), result) for result in results if (gaps := list(result.gaps()))]
    missed = sorted((pair for pair in worst if pair[0].factor > 1), key=lambda pair: pair[0], reverse=True)
    print_header("Worst gaps", "Interface", "Operation", "Usual size", "Gap", "Over the target")
    for gap, result in missed[:GAPS_LISTED]:
        print_row(result.interface, result.row.name, result.row.size or "", gap.description, f"{gap.factor:.1f}")
    print(f"\n{len(missed)} of {len(results)} rows miss a target.")
