-- Claims the record for a takeover or a forced recovery. Returns 0, or why the claim is refused. The client
-- recognizes the first two reasons by their text.
--
-- KEYS[1]  the record
-- ARGV[1]  the timeline
-- ARGV[2]  the region
-- ARGV[3]  the term of the takeover
-- ARGV[4]  the greatest lag, or nothing
-- ARGV[5]  the node
-- ARGV[6]  the mark that the node has seen for a whole lease, or nothing
-- ARGV[7]  for a forced recovery, a suffix to the region
-- ARGV[8]  for an automatic takeover, the term of a leader that must have renewed the lease here, or 0

-- A node that has followed a later timeline is a member there, so its removal was lost.
local removed = redis.call('HMGET', KEYS[1], 'removed:' .. ARGV[5])[1]
if removed and tonumber(ARGV[1]) <= tonumber(removed:match('^on (%d+)') or ARGV[1]) then
  return 'this node was removed from the cluster'
end

-- A claim that no renewal has erased has already waited for the end of the lease. The TTL of the lease proves
-- nothing, because it follows the arbiter's wall clock.
local timeline, region, lag, term =
  unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by', 'lag', 'term'))
if not region or region == '' or (region:sub(1, 1) == '?' and region ~= ARGV[6]) then
  return 'the primary region has a lease from the arbiter'
end

-- A region may repeat its own claim.
local claimant = ARGV[2] .. (ARGV[7] or '')
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] and region ~= claimant then
  return 'the arbiter knows of a later takeover. Start the nodes that made it. If they are lost, restart these nodes without region-arbiter'
end

-- Only an automatic takeover limits the loss.
if ARGV[4] ~= '' and not lag then return 'the arbiter has never heard from the primary region' end
if ARGV[4] ~= '' and tonumber(lag) > tonumber(ARGV[4]) then return 'this region lagged by more than region-loss-max' end

-- A leader that has never renewed its lease here may use another arbiter, or none. A node keeps its arbiter
-- until it restarts, and then leads in a later term. A repeated claim has passed this check.
if ARGV[4] ~= '' then
  local is_earlier_timeline = tonumber(timeline) < tonumber(ARGV[1])
  if is_earlier_timeline or (region ~= claimant and (tonumber(term) or 0) < tonumber(ARGV[8])) then
    return 'the last leader has not renewed its lease at this arbiter: check region-arbiter on all nodes'
  end
end

redis.call('HSET', KEYS[1], 'timeline', ARGV[3], 'claimed-by', claimant)
return 0
