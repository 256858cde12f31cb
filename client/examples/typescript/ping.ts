// Pings a node and watches the result. `souverixctl config env` prints the environment variables.
import { readFileSync } from "node:fs";
import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { CommandService, DeliveryStateSchema } from "./gen/souverix/v1/command_pb.ts";

const { ADDR: address, CERTS: certs, SERVER_NAME: servername } = process.env;
const node = process.argv[2];
if (!address || !certs || !servername || !node) {
  console.error("usage: ADDR=... CERTS=... SERVER_NAME=... node ping.ts NODE");
  process.exit(1);
}

const identity = readFileSync(`${certs}/identity.pem`);
const nodeOptions = {
  servername,
  ca: readFileSync(`${certs}/roots.pem`),
  // Lets roots.pem contain only the domain's own CA, which is not self-signed.
  allowPartialTrustChain: true,
  cert: identity,
  key: identity,
};
const commands = createClient(CommandService, createGrpcTransport({ baseUrl: `https://${address}`, nodeOptions }));

const { command } = await commands.issueCommand({
  targets: { nodes: [node] },
  action: { action: { case: "ping", value: {} } },
});

// The stream ends when the command has finished on every target.
for await (const { step } of commands.watchDeliveries({ name: command?.name })) {
  if (step.case === "changed") {
    console.log(step.value.node, DeliveryStateSchema.value[step.value.state].name);
  }
}
