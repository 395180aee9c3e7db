<?php
// Runs the scenario that the argument names, and prints each message that it gets.

require 'Symfony/Component/HttpClient/autoload.php';
require 'Symfony/Component/Messenger/Bridge/AmazonSqs/autoload.php';

use Symfony\Component\Messenger\Bridge\AmazonSqs\Transport\AmazonSqsFifoStamp;
use Symfony\Component\Messenger\Bridge\AmazonSqs\Transport\AmazonSqsTransportFactory;
use Symfony\Component\Messenger\Envelope;
use Symfony\Component\Messenger\Transport\Serialization\PhpSerializer;

function transport(string $queue = 'messages')
{
    $dsn = str_replace('/messages', "/$queue", parse_ini_file('.env')['MESSENGER_TRANSPORT_DSN']);
    return (new AmazonSqsTransportFactory())->createTransport($dsn, [], new PhpSerializer());
}

function send($transport, string $text, ...$stamps): void
{
    $transport->send(new Envelope((object) ['text' => $text], $stamps));
}

// The transport gives up after a tenth of a second, and continues the same long poll at the next call.
function get($transport): Envelope
{
    for ($deadline = time() + 60; time() < $deadline;) {
        foreach ($transport->get() as $envelope) {
            echo $envelope->getMessage()->text, "\n";
            return $envelope;
        }
    }
    throw new RuntimeException('no message');
}

function standard(): void
{
    $transport = transport();
    send($transport, 'acknowledged');
    echo $transport->getMessageCount(), " waiting\n";
    $transport->ack(get($transport));
    send($transport, 'rejected');
    $transport->reject(get($transport));

    $sqs = new AsyncAws\Sqs\SqsClient(['endpoint' => 'http://127.0.0.1:9324']);
    $url = $sqs->getQueueUrl(['QueueName' => 'messages'])->getQueueUrl();
    $counts = $sqs->getQueueAttributes(['QueueUrl' => $url, 'AttributeNames' => ['All']])->getAttributes();
    echo $counts['ApproximateNumberOfMessages'] + $counts['ApproximateNumberOfMessagesNotVisible'], " left\n";
}

function fifo(): void
{
    $transport = transport('steps.fifo');
    foreach (['a', 'b', 'a', 'c'] as $text) {
        send($transport, $text, new AmazonSqsFifoStamp('one', $text));
    }
    for ($i = 0; $i < 3; $i++) {
        $transport->ack(get($transport));
    }
}

$argv[1]();
