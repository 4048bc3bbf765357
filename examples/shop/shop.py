"""A shop in two active-active regions, through a partition. Carts and counters are shared, and the stock is homed in east.

Start two empty clusters, and run the example:

    quorate dev --nodes 1 --port 7001 --data-dir east --set region=east
    quorate dev --nodes 1 --port 7101 --data-dir west --set region=west
    python shop.py 7001 7101
"""

import secrets
import sys
import time
from typing import Any

import redis
from link import Link

# The script declares the stock key, so it runs in that key's home region. No unit is sold twice.
BUY = "if tonumber(redis.call('GET', KEYS[1])) < 1 then return 0 end redis.call('DECR', KEYS[1]) return 1"

ports = [int(port) for port in sys.argv[1:3]] or [7001, 7101]
east, west = (redis.Redis(port=port, decode_responses=True, protocol=3, socket_timeout=60) for port in ports)


def region(db: redis.Redis, *words: object) -> Any:
    return db.execute_command("QUORATE", "REGION", *words)


def add_to_cart(db: redis.Redis, user: str, item: str) -> None:
    """Takes the latency of one region, and works in a partition."""
    transaction = db.pipeline()
    transaction.hincrby(f"cart:{user}", item, 1)
    transaction.incr(f"views:{item}")
    transaction.execute()


def buy(db: redis.Redis, item: str) -> str:
    try:
        return "sold" if db.eval(BUY, 1, f"stock:{item}") else "sold out"
    except redis.ResponseError as error:
        if "region east" not in str(error):
            raise
        return "try again later"


def wait_until_merged() -> None:
    for db in (east, west):
        region(db, "WAIT", 1, 0)


# The regions reach each other through links that this program can cut.
links, secret = [Link(port) for port in ports], secrets.token_hex(16)
for db, link in zip((east, west), links, strict=True):
    db.config_set("region-secret", secret, "region-addresses", link.address)
region(west, "JOIN", links[0].address)
region(east, "WRITERS", "stock:", "east")
region(east, "WRITERS", "", "east", "west")
west.set("stock:lamp", 2)
print("west buys a lamp:", buy(west, "lamp"))

print("the link is cut")
for link in links:
    link.cut()
add_to_cart(east, "ann", "lamp")
add_to_cart(west, "ann", "lamp")
add_to_cart(west, "ann", "chair")
east.set("address:ann", "Oslo")
time.sleep(0.1)
west.set("address:ann", "Lima")
print("west buys a lamp:", buy(west, "lamp"))
print("east buys a lamp:", buy(east, "lamp"))

print("the link is back")
for link in links:
    link.heal()
wait_until_merged()
print("west buys a lamp:", buy(west, "lamp"))
for name, db in (("east", east), ("west", west)):
    print(name, sorted(db.hgetall("cart:ann").items()), "views", db.get("views:lamp"), "address", db.get("address:ann"))
while not (conflicts := region(east, "CONFLICTS")):
    time.sleep(0.1)
for conflict in conflicts:
    print("{key}: {value} from {region} was {reason} by {winner-region}".format_map(conflict))
