"""Cache stampede prevention: 100 readers request a missing page at once, and its origin, which takes 500 ms, is queried once.

    python page_cache.py [host:port ...]
"""

import asyncio
import sys

import quorate.asyncio

db = quorate.asyncio.connect(*sys.argv[1:] or ["127.0.0.1:7001"])
asked: list[int] = []


@quorate.asyncio.cached(db, "page:{number}", ttl=60, lease=5)
async def page(number: int) -> str:
    asked.append(number)
    await asyncio.sleep(0.5)
    return f"the text of page {number}"


async def main() -> None:
    async with db:
        await page.invalidate(7)
        readers = await asyncio.gather(*(page(7) for _ in range(100)))
    print("readers:", len(readers), "asked:", len(asked))


asyncio.run(main())
