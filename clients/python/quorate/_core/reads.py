"""The commands whose only purpose is their reply. A handler that awaits or returns one of them expects that reply."""

# The server's commands with the flag `readonly`, except TOUCH, and the scripts, which can abort a transaction.
_NAMES = """
    bf.card bf.exists bf.info bf.mexists bf.scandump bitcount bitfield_ro bitpos cf.count cf.exists cf.info cf.mexists cf.scandump
    clusterscan dbsize digest dump exists expiretime ft._list ft.aggregate ft.info ft.search ft.tagvals geodist geohash geopos georadius_ro
    georadiusbymember_ro geosearch get getbit getrange hexists hexpiretime hget hgetall hkeys hlen hmget hpexpiretime hpttl hrandfield hscan
    hstrlen httl hvals json.arrindex json.arrlen json.get json.mget json.objkeys json.objlen json.resp json.strlen json.type keys lcs lindex
    llen lolwut lpos lrange mget pexpiretime pfcount pttl qinfo qwait randomkey scan scard sdiff sexpiretime sinter sintercard sismember
    smembers smismember sort_ro spexpiretime spttl srandmember sscan strlen sttl substr sunion ttl type xlen xpending xrange xread xrevrange
    xsub zcard zcount zdiff zexpiretime zinter zintercard zlexcount zmscore zpexpiretime zpttl zrandmember zrange zrangebylex zrangebyscore
    zrank zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zttl zunion
"""

READS = frozenset(_NAMES.split())
