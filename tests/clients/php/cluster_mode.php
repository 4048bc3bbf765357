<?php
// The cluster client of phpredis: see test_cluster_mode_clients.py. The application sends a command to every primary itself.

$seeds = array_map(fn($port) => "127.0.0.1:$port", json_decode(end($argv)));
$connect = fn() => new RedisCluster(null, $seeds, 10, 10);
$keys = array_map(fn($n) => "key:$n", range(0, 99));
$library = "#!lua name=lib\nredis.register_function('echo', function(keys, args) return args[1] end)";

function on_primaries(RedisCluster $c, callable $command): int
{
    return array_sum(array_map($command, $c->_masters()));
}

function keys_of(RedisCluster $c, array $node): int
{
    [$cursor, $total] = [null, 0];
    do {
        $total += count($c->scan($cursor, $node, "*", 30) ?: []);
    } while ($cursor);
    return $total;
}

function functions(RedisCluster $c, string $value): int
{
    global $keys, $library;
    $loaded = on_primaries($c, fn($node) => $c->rawCommand($node, "FUNCTION", "LOAD", $library) === "lib");
    $calls = array_map(fn($key) => $c->rawCommand($key, "FCALL", "echo", 1, $key, $value) === $value, array_slice($keys, 0, 10));
    $deleted = on_primaries($c, fn($node) => $c->rawCommand($node, "FUNCTION", "DELETE", "lib") !== false);
    return $loaded === count($c->_masters()) && $deleted === $loaded ? array_sum($calls) : 0;
}

$c = null;
while ($line = fgets(STDIN)) {
    [$step, $value] = explode(" ", trim($line));
    try {
        // Each step is a request with its own object. A read uses the object of the step before it, also after a failover.
        $c = $step === "read" && $c ? $c : $connect();
        $result = match ($step) {
            "write" => array_sum(array_map(fn($key) => $c->set($key, $value), $keys)),
            "read" => array_sum(array_map(fn($key) => $c->get($key) === $value, $keys)),
            "dbsize" => on_primaries($c, fn($node) => $c->dbSize($node)),
            "scan" => on_primaries($c, fn($node) => keys_of($c, $node)),
            "functions" => functions($c, $value),
            "flush" => (int) (on_primaries($c, fn($node) => $c->flushAll($node)) === count($c->_masters())),
        };
    } catch (RedisClusterException | RedisException $error) {
        // The constructor raises the second kind if a silent seed comes before one that responds.
        [$c, $result] = [null, json_encode($error->getMessage())];
    }
    echo "= $result\n";
}
