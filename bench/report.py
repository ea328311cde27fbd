"""Converts raw results into medians, ratios to etcd, and Markdown tables.

A load that failed, or in which any call failed, yields no value. Its table cell says "failed", and
the reason is listed at the end of the report.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from statistics import median
from typing import Any

Result = dict[str, Any]
MetricGetter = Callable[[Result], float | None]

# Ratios are relative to the first of these that was measured.
PEERS = ("etcd-newer", "etcd")
# Default titles, for results that do not include their own.
TITLES = {"dqlite": "dqlite_py", "etcd": "etcd 3.5.1", "earlier": "dqlite_py, earlier"}
KIND_TITLES = {
    "put": "Put, at the leader",
    "txn": "Txn as kube-apiserver updates an object, at the leader",
    "range": "Linearizable Range, spread over the three members",
    "serializable": "Serializable Range, spread over the three members",
}
GENERATOR_TITLES = {"rotating": "10,000 rotating keys, random values", "h2load": "h2load, one key"}
# Row label, key in the results, decimal digits, and whether the metric applies only to puts.
METRICS = (
    ("calls/s", "per_s", 0, False),
    ("p50 ms", "p50_ms", 2, False),
    ("p99 ms", "p99_ms", 2, False),
    ("CPU s per 1,000 calls, all members", "cpu_s_per_1000", 3, False),
    ("CPU s per 1,000 calls, leader", "leader_cpu_s_per_1000", 3, False),
    ("bytes to disk per put, all members", "disk_bytes_per_call", 0, True),
    ("bytes between peers per put, all directions", "peer_bytes_per_call", 0, True),
    ("bytes between peers per put, sent by the leader", "peer_bytes_of_leader_per_call", 0, True),
    ("RSS MB, largest member", "rss_mb", 0, False),
)
MAX_BACKGROUND_CPU_PERCENT = 5.0


def is_usable(point: Result) -> bool:
    """Return whether a load's measurements are usable: it ran, and none of its calls failed."""
    return "failed" not in point and not point["errors"] and not point.get("missing")


def metric_getter(name: str) -> MetricGetter:
    """Return a function that reads a metric from a data point; the maximum if it is per member."""

    def pick(point: Result) -> float | None:
        value = point.get(name) if is_usable(point) else None
        return max(value, default=None) if isinstance(value, list) else value

    return pick


def by_round(results: Result, product: str, pick: MetricGetter) -> list[float | None]:
    """Return one value for each round of a product, with None for a round that failed."""
    return [pick(found) for found in results["rounds"] if found["product"] == product]


def point_getter(labels: Result, pick: MetricGetter) -> MetricGetter:
    """Return a function that applies ``pick`` to the data point with these labels in a round."""

    def find(found: Result) -> float | None:
        for point in found["points"]:
            if labels.items() <= point.items():
                return pick(point)
        return None

    return find


def round_ratios(ours: Sequence[float | None], peers: Sequence[float | None]) -> list[float]:
    """Return the ratio of each round in which both were measured."""
    return [a / b for a, b in zip(ours, peers, strict=False) if a is not None and b]


def ratio_to_peer(ours: Sequence[float | None], peers: Sequence[float | None]) -> float | None:
    """Return the median of the per-round ratios, over the rounds in which both were measured."""
    ratios = round_ratios(ours, peers)
    return median(ratios) if ratios else None


def spread(numbers: Sequence[float], digits: int, average: Callable[[Sequence[float]], float] = median) -> str:
    """Return the average, and the range if there are several numbers."""
    if not numbers:
        return "-"
    low, middle, high = (f"{pick(numbers):,.{digits}f}" for pick in (min, average, max))
    return f"{middle} ({low} to {high})" if len(numbers) > 1 else middle


def format_cell(values: Sequence[float | None], digits: int, *, with_range: bool = False) -> str:
    known = [value for value in values if value is not None]
    if not values or not known:
        return "failed" if values else "-"
    failed = len(values) - len(known)
    note = f" ({failed} of {len(values)} failed)" if failed else ""
    return spread(known if with_range else [median(known)], digits) + note


def peer_among(products: Container[str]) -> str:
    """Return the product to which ratios are relative: the newest etcd that was measured."""
    return next((name for name in PEERS if name in products), PEERS[-1])


def row(label: str, series: dict[str, list[float | None]], digits: int) -> str:
    """Return a table row with each product's median, followed by the ratios to etcd."""
    cells = [format_cell(values, digits) for values in series.values()]
    peer = peer_among(series)
    for name, values in series.items():
        if name != peer:
            ratio = ratio_to_peer(values, series.get(peer, []))
            cells.append("-" if ratio is None else f"{ratio:.2f}")
    return f"| {label} | {' | '.join(cells)} |"


def titles_of(results: Result) -> dict[str, str]:
    """Return the products' titles in column order."""
    known = results.get("titles", TITLES)
    return {name: known[name] for name in results["products"]}


def header(label: str, results: Result) -> list[str]:
    known = titles_of(results)
    peer = peer_among(known)
    ratios = [f"{title} : {known.get(peer, peer)}" for name, title in known.items() if name != peer]
    if len(ratios) == 1:
        ratios = ["ratio"]
    titles = [label, *known.values(), *ratios]
    return [f"| {' | '.join(titles)} |", "|" + "---|" * len(titles)]


def labels_of(results: Result) -> list[tuple[str, str, int]]:
    """Return the kind, generator and concurrency of every load, in order of first appearance."""
    found: dict[tuple[str, str, int], None] = {}
    for one in results["rounds"]:
        for point in one["points"]:
            found[point["kind"], point["generator"], point["concurrency"]] = None
    return list(found)


def load_tables(results: Result) -> Iterable[str]:
    names = results["products"]
    labels = labels_of(results)
    for kind, generator in dict.fromkeys((kind, generator) for kind, generator, _ in labels):
        yield f"## {KIND_TITLES[kind]}: {GENERATOR_TITLES[generator]}"
        yield ""
        yield from header("", results)
        widths = [width for k, g, width in labels if (k, g) == (kind, generator)]
        for label, name, digits, only_puts in METRICS:
            if only_puts and kind != "put":
                continue
            for width in widths:
                where = {"kind": kind, "generator": generator, "concurrency": width}
                pick = point_getter(where, metric_getter(name))
                series = {product: by_round(results, product, pick) for product in names}
                yield row(f"{label}, c={width}", series, digits)
        yield ""


def cluster_rows(results: Result) -> Iterable[str]:
    """Yield the rows measured once per round: watches, memory, startup and idle CPU."""

    def of_watch(name: str) -> MetricGetter:
        return lambda found: metric_getter(name)(found["watch"]) if "watch" in found else None

    def of_round(name: str) -> MetricGetter:
        def pick(found: Result) -> float | None:
            value = found.get(name)
            return max(value, default=None) if isinstance(value, list) else value

        return pick

    for label, pick, digits in (
        ("watch: events/s delivered to 100 watchers", of_watch("per_s"), 0),
        ("watch: put to its event, p50 ms", of_watch("p50_ms"), 1),
        ("watch: put to its event, p99 ms", of_watch("p99_ms"), 1),
        ("watch: CPU s per 1,000 events, all members", of_watch("cpu_s_per_1000"), 4),
        ("RSS after start, MB, largest member", of_round("rss_start_mb"), 0),
        ("RSS after all loads, MB, largest member", of_round("rss_loaded_mb"), 0),
        ("start of three members, s", of_round("cluster_start_s"), 2),
        ("idle CPU, % of a core, largest member", of_round("idle_cpu_percent"), 2),
    ):
        series = {product: by_round(results, product, pick) for product in results["products"]}
        if label.startswith("idle"):  # measured in the first round only
            series = {name: [v for v in values if v is not None] for name, values in series.items()}
        measured = any(value is not None for values in series.values() for value in values)
        failed = label.startswith("watch") and any("watch" in found for found in results["rounds"])
        if measured or failed:
            yield row(label, series, digits)


def series_rows(results: Result) -> Iterable[str]:
    for name, label in (
        ("cold_start_s", "cold start of one server to the ready line, s"),
        ("restart_s", "restart of one server with data, s"),
        ("failover_s", "leader kill -9 to the next acknowledged put, s"),
    ):
        if any(results[name].values()):
            for word, pick in (("median", median), ("max", max)):
                series: dict[str, list[float | None]] = {
                    product: [pick(found)] if (found := results[name].get(product)) else []
                    for product in results["products"]
                }
                yield row(f"{label}, {word}", series, 2)


def check_perf_rows(results: Result) -> Iterable[str]:
    found = results["check_perf"]
    if found:
        size = next((one["load"] for one in found.values() if "load" in one), "?")
        for label, name, digits in (("writes/s", "per_s", 0), ("slowest, s", "slowest_s", 2)):
            series: dict[str, list[float | None]] = {
                product: [found[product].get(name)] if product in found else [] for product in results["products"]
            }
            yield row(f"etcdctl check perf --load={size}: {label}", series, digits)


def shorten(text: str) -> str:
    """Shorten a text to its first and last line. The JSON results keep the full text."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return text if len(lines) < 2 else f"{lines[0]} ... {lines[-1]}"


def failures(results: Result) -> list[str]:
    """Return one line for each measurement that failed and for each load with errors."""
    lines = list(results["failed"])
    for found in results["rounds"]:
        place = f"{found['product']}, round {found['round']}"
        loads = [(f"{point['generator']} {point['kind']} c={point['concurrency']}", point) for point in found["points"]]
        for what, point in [*loads, *([("watch", found["watch"])] if "watch" in found else [])]:
            if "failed" in point:
                lines.append(f"{place}: {what}: {point['failed']}")
            elif not is_usable(point):
                lines.append(
                    f"{place}: {what}: {point['errors']} calls failed of {point['done']},"
                    f" {point.get('missing', 0)} events missing"
                )
    for product, found in results["check_perf"].items():
        if "failed" in found:
            lines.append(f"{product}: check perf: {found['failed']}")
    return lines


def reliability_warnings(results: Result) -> list[str]:
    """Return warnings about the results' reliability, such as a busy machine."""
    points = [point for found in results["rounds"] for point in found["points"] if is_usable(point)]
    if not points:
        return []
    shares = [point["others_cpu_percent"] for point in points]
    busy = sum(share > MAX_BACKGROUND_CPU_PERCENT for share in shares)
    lines = [
        (
            f"Other processes took {median(shares):.1f} % of the machine's CPU time in the median"
            f" load, {max(shares):.1f} % in the worst; {busy} of {len(shares)} loads saw more than"
            f" {MAX_BACKGROUND_CPU_PERCENT:g} %."
        )
    ]
    gone = [point for point in points if point["kind"] == "put" and point["peer_sockets_gone"]]
    if gone:
        lines.append(
            f"In {len(gone)} loads of puts a connection between peers was closed. The bytes that"
            " it had carried during the load are not counted."
        )
    if any(p["disk_bytes_per_call"] is None for p in points):
        lines.append("The data directories' device has no line in /proc/diskstats: no disk bytes.")
    return lines


def markdown(results: Result, plots: Sequence[str] = (), headline: Sequence[str] = ()) -> str:
    """Format the results as a Markdown report, with the lines ``headline`` and the images ``plots`` first."""
    took = f" It took {results['took_s'] / 60:.1f} minutes." if "took_s" in results else ""
    lines = [
        f"# Benchmark of {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.{took}",
        "Values are medians of the rounds. A ratio is the median of each round's ratio to etcd.",
        "",
        *reliability_warnings(results),
        "",
        *headline,
    ]
    lines += [f"![{name}]({name})\n" for name in plots]
    lines += load_tables(results)
    rest = [*cluster_rows(results), *series_rows(results), *check_perf_rows(results)]
    if rest:
        lines += ["## Watches, memory, start", "", *header("", results), *rest, ""]
    if results["pysyncobj"]:
        lines += ["pysyncobj, three processes, no fsync, client inside the leader:", ""]
        lines += ["| c | put/s | p99 ms |", "|---|---|---|"]
        for width, found in results["pysyncobj"].items():
            lines.append(f"| {width} | {found['per_s']:,.0f} | {found['p99_ms']:.2f} |")
        lines.append("")
    failed = failures(results)
    if failed:
        lines += ["## Failures", "", *(f"- {shorten(line)}" for line in failed), ""]
    return "\n".join(lines).rstrip() + "\n"
