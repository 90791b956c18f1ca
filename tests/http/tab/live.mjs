// A node for the conformance suite, made of tabs: each link has a DraftNode of its own, behind something that looks
// like a WebSocket. TCP, TLS and who the peer is are this file's affair; every frame is the tab's.

import { X509Certificate, createHash } from "node:crypto";
import { once } from "node:events";
import tls from "node:tls";
import { DraftNode } from "../../../reference_nodes/http/webui/page/draft-link.js";
import { TM1 } from "./tm1.mjs";

const ALPN = "dsdp/1";
const REDIAL_MS = 100;

const keyDigest = (pem) => createHash("sha256").update(new X509Certificate(pem).publicKey.export({ type: "spki", format: "der" })).digest();

export async function startNode({ identity, peers = [], config = {} }) {
  const { certificate, key, authority } = identity;
  const options = { cert: certificate, key, ca: [authority], minVersion: "TLSv1.3", ALPNProtocols: [ALPN] };
  const tabs = new Set();
  let stopped = false;

  function serve(stream, acceptsFor) {
    if (stopped || stream.alpnProtocol !== ALPN) {
      stream.destroy();
      return;
    }
    const socket = {
      send: (bytes) => stream.write(bytes),
      close() {
        stream.end();
        setTimeout(() => stream.destroy(), 1000).unref();
        // A link that has ended is not for this tab to dial again.
        if (tabs.delete(tab)) queueMicrotask(() => tab.stop());
      },
    };
    const id = keyDigest(certificate).toString("hex");
    const tab = new DraftNode({ model: new TM1(config.draft), id, connect: () => socket, acceptsFor });
    stream.setNoDelay(true);
    stream.on("data", (data) => socket.onmessage?.({ data }));
    stream.on("error", () => stream.destroy());
    stream.on("close", () => socket.onclose?.());
    tabs.add(tab);
    tab.start();
  }

  function dial(address) {
    if (stopped) return;
    const [host, port] = address.split(":");
    const stream = tls.connect({ ...options, host, port: Number(port), servername: "dsdp.internal" }, () => serve(stream));
    stream.on("error", () => stream.destroy());
    stream.on("close", () => setTimeout(dial, REDIAL_MS, address));
  }

  const server = tls.createServer({ ...options, requestCert: true }, (stream) => serve(stream, keyDigest(authority).subarray(0, 16)));
  await once(server.listen(0, "127.0.0.1"), "listening");
  peers.forEach(dial);
  return {
    address: `127.0.0.1:${server.address().port}`,
    stop() {
      stopped = true;
      server.close();
      for (const tab of tabs) tab.stop();
    },
  };
}
