"""Lines in a plane, as SVG."""

from __future__ import annotations

from pathlib import Path

WIDTH, HEIGHT, EDGE = 560, 300, 50
# Additional room on the right for the names of the lines.
NAMES_WIDTH = 40
COLORS = ("#0a6", "#c33", "#36c", "#888", "#a5a", "#b80")

Line = list[tuple[float, float]]


def draw(path: Path, title: str, across: str, up: str, lines: dict[str, Line]) -> None:
    most_x = max(x for line in lines.values() for x, _ in line)
    most_y = max(y for line in lines.values() for _, y in line) or 1

    def place(x: float, y: float) -> tuple[float, float]:
        return EDGE + x / most_x * (WIDTH - 2 * EDGE), HEIGHT - EDGE - y / most_y * (HEIGHT - 2 * EDGE)

    out = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH + NAMES_WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12">',
        f'<rect width="{WIDTH + NAMES_WIDTH}" height="{HEIGHT}" fill="white"/><text x="{EDGE}" y="20" font-size="14">{title}</text>',
        f'<path d="M{EDGE} {EDGE}V{HEIGHT - EDGE}H{WIDTH - EDGE}" fill="none" stroke="#888"/>',
        f'<text x="{WIDTH - EDGE}" y="{HEIGHT - 12}" text-anchor="end">{across}</text><text x="{EDGE}" y="{EDGE - 8}">{up}</text>',
        f'<text x="{EDGE - 6}" y="{EDGE + 4}" text-anchor="end">{most_y:.0f}</text>',
        f'<text x="{WIDTH - EDGE}" y="{HEIGHT - EDGE + 16}" text-anchor="end">{most_x:g}</text>',
    ]
    taken: list[float] = []
    for (name, line), color in zip(lines.items(), COLORS, strict=False):
        points = " ".join("{:.1f},{:.1f}".format(*place(x, y)) for x, y in line)
        x, y = place(*line[-1])
        # Names that would cover each other move up.
        while any(abs(y - other) < 12 for other in taken):
            y -= 4
        taken.append(y)
        out.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"/>')
        out.append(f'<text x="{x + 4:.0f}" y="{y:.0f}" fill="{color}">{name}</text>')
    path.write_text("\n".join(out) + "\n</svg>\n")
