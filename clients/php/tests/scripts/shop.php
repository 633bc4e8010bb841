<?php

declare(strict_types=1);

// The application of examples/shop/test_php_sale.py. RECIPE is the README's sell().
require __DIR__ . '/../../vendor/autoload.php';
require $_SERVER['RECIPE'];

$locks = new Ticketing\Client(explode(',', $_SERVER['GATEWAYS']));
if (isset($_POST['crash'])) {
    $locks->withLock("seat/{$_POST['seat']}", fn () => match ($_POST['crash']) {
        'exit' => exit,
        'exception' => throw new Error(),
        'memory' => str_repeat('x', 1 << 30),
    }, lease: 250);
}
$db = new PDO($_SERVER['DATABASE'], options: [PDO::ATTR_PERSISTENT => true]);
http_response_code(sell($locks, $db, $_POST['seat'], $_POST['buyer']) ? 201 : 409);
