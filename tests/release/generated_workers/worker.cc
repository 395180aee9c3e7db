// A worker in C++ whose only thread runs the job, so that gRPC's core reads the socket only every 5 s meanwhile.
// PHP's workers are alike. Its arguments are channel options, as NAME VALUE. It knows only job.py's action `sleep`.

#include <grpcpp/grpcpp.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <string>
#include <thread>

#include "bbq/v1/queue_service.grpc.pb.h"

namespace {

using bbq::v1::QueueService;

void Log(const std::string& line) { std::fputs((line + "\n").c_str(), stderr); }

void Authorize(grpc::ClientContext& context) {
  context.AddMetadata("authorization", std::string("Bearer ") + std::getenv("TOKEN"));
}

void RunJob(const std::string& body) {
  std::string name, action;
  int seconds = 0;
  std::istringstream(body) >> name >> action >> seconds;
  Log("start " + name);
  std::this_thread::sleep_for(std::chrono::seconds(seconds));
  Log("end " + name);
}

void Work(QueueService::Stub& queues) {
  grpc::ClientContext context;
  Authorize(context);
  bbq::v1::SubscribeRequest subscribe;
  subscribe.set_queue(std::getenv("QUEUE"));
  auto stream = queues.Subscribe(&context, subscribe);
  for (bbq::v1::SubscribeResponse response; stream->Read(&response);) {
    for (const auto& delivery : response.deliveries()) {
      RunJob(delivery.message().body());
      grpc::ClientContext ack_context;
      Authorize(ack_context);
      bbq::v1::AckRequest ack;
      ack.set_queue(subscribe.queue());
      ack.add_receipts(delivery.receipt());
      bbq::v1::AckResponse acked;
      const grpc::Status status = queues.Ack(&ack_context, ack, &acked);
      if (!status.ok()) Log(status.error_message());
    }
  }
  Log(stream->Finish().error_message());
}

}  // namespace

int main(int argc, char** argv) {
  grpc::ChannelArguments options;
  for (int index = 1; index + 1 < argc; index += 2) options.SetInt(argv[index], std::stoi(argv[index + 1]));
  grpc::SslCredentialsOptions tls;
  std::getline(std::ifstream("bbq-data/ca.pem"), tls.pem_root_certs, '\0');
  auto queues =
      QueueService::NewStub(grpc::CreateCustomChannel(std::getenv("ADDRESS"), grpc::SslCredentials(tls), options));
  while (true) {
    Work(*queues);
    std::this_thread::sleep_for(std::chrono::seconds(1));
  }
}
