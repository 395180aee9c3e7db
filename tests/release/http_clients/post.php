<?php
// The same as post.py, with PHP's streams.
$headers = ["authorization: Bearer " . getenv("TOKEN"), "content-type: application/json"];
while ($line = fgets(STDIN)) {
    [$method, $request] = explode(" ", $line, 2);
    $context = stream_context_create([
        "http" => ["method" => "POST", "header" => $headers, "content" => $request, "ignore_errors" => true],
        "ssl" => ["cafile" => getenv("CA")],
    ]);
    $response = fopen(getenv("URL") . "/bbq.v1.QueueService/$method", "r", false, $context);
    $status = explode(" ", stream_get_meta_data($response)["wrapper_data"][0])[1];
    echo $status, " ", trim(stream_get_contents($response)), "\n";
}
