// Pings a node and watches the result. Usage: npx tsx ping.ts ADDRESS TLS_DIR NODE
import { readFileSync } from "node:fs";
import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { CommandService, DeliveryStateSchema } from "./gen/souverix/v1/command_pb.js";

const [address, tls, node] = process.argv.slice(2);

const identity = readFileSync(`${tls}/identity.pem`);
const nodeOptions = { ca: readFileSync(`${tls}/roots.pem`), cert: identity, key: identity };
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
