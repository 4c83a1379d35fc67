// Serves an example of docs/frameworks.md, and prints its URL: `node server.mjs FRAMEWORK`.
import { once } from "node:events";
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { mails, setDeadline } from "./app.mjs";

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const origin = `http://127.0.0.1:${server.address().port}`;
const secret = "a1b2c3d4e5f6g7h8i9j0KLMNOPQRSTUVWXYZ";
setDeadline(60_000);

const frameworks = {
  async authjs() {
    const { Auth } = await import("@auth/core");
    const { config } = await import("./authjs_example.mjs");
    const site = { ...config, secret, trustHost: true, basePath: "/api/auth" };
    return (request) => Auth(request, site);
  },
  async better_auth() {
    Object.assign(process.env, { BETTER_AUTH_URL: origin, BETTER_AUTH_SECRET: secret });
    return (await import("./better_auth_example.mjs")).auth.handler;
  },
};
const handle = await frameworks[process.argv[2]]();

function respond(request) {
  const { pathname, searchParams } = new URL(request.url);
  if (pathname.startsWith("/api/auth/")) return handle(request);
  if (pathname === "/mail") return new Response(mails.get(searchParams.get("to")));
  if (pathname === "/deadline") setDeadline(Number(searchParams.get("ms")));
  return new Response("home");
}

server.keepAliveTimeout = 0;
server.on("request", async (incoming, outgoing) => {
  const { method, headers, url } = incoming;
  const body = method === "POST" ? await buffer(incoming) : undefined;
  const response = await respond(new Request(origin + url, { method, headers, body }));
  outgoing.writeHead(response.status, [...response.headers].flat());
  outgoing.end(Buffer.from(await response.arrayBuffer()));
});
console.log(origin);
