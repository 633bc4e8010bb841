<?php

declare(strict_types=1);

// Handles one request per argument, which is "STATUS BODY", "close" or "hang", and then exits. After a reply that
// starts with "+", it expects the next request on the same connection.
$server = stream_socket_server('tcp://127.0.0.1:0');
echo 'http://', stream_socket_get_name($server, false), "\n";
foreach (array_slice($argv, 1) as $reply) {
    $connection ??= stream_socket_accept($server);
    preg_match('/Content-Length: (\d+)/', stream_get_line($connection, 8192, "\r\n\r\n"), $length);
    stream_get_contents($connection, (int) $length[1]);
    if ($reply === 'hang') {
        stream_get_contents($connection);
    } elseif ($reply !== 'close') {
        [$status, $body] = explode(' ', ltrim($reply, '+'), 2);
        $head = "HTTP/1.1 $status X\r\nConnection: " . ($reply[0] === '+' ? 'keep-alive' : 'close');
        fwrite($connection, "$head\r\nContent-Length: " . strlen($body) . "\r\n\r\n$body");
    }
    $connection = $reply[0] === '+' ? $connection : null;
}
