// oauth2-proxy with the manual's configuration, and an OpenID provider on loopback.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { generateKeyPairSync, randomBytes, sign } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";

import { until } from "./browser.mjs";
import { User } from "./keyboard.mjs";

const { OAUTH2_PROXY, WORK } = process.env;

// The provider logs everyone in as alice. Returns the settings with which brokers trust it.
export function startProvider(port) {
  const issuer = `http://127.0.0.1:${port}`;
  const { publicKey, privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const keys = { keys: [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "RS256", use: "sig" }] };
  const claims = { iss: issuer, aud: "timberline", sub: "alice", email: "alice@example.com", exp: Math.floor(Date.now() / 1000) + 3600 };
  const signed = [{ alg: "RS256", kid: "1" }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  const documents = {
    "/.well-known/openid-configuration": { issuer, authorization_endpoint: `${issuer}/authorize`, token_endpoint: `${issuer}/token`, jwks_uri: `${issuer}/keys` },
    "/keys": keys,
    "/token": { access_token: "unused", token_type: "Bearer", expires_in: 3600, id_token: `${signed}.${sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}` },
  };
  createServer((request, response) => {
    const { pathname, searchParams: query } = new URL(request.url, issuer);
    if (pathname === "/authorize") response.writeHead(302, { location: `${query.get("redirect_uri")}?${new URLSearchParams({ code: "1", state: query.get("state") })}` });
    else response.setHeader("content-type", "application/json");
    response.end(JSON.stringify(documents[pathname] ?? {}));
  }).listen(port, "127.0.0.1");
  writeFileSync(join(WORK, "jwks.json"), JSON.stringify(keys));
  return [`access.token_keys_file=${WORK}/jwks.json`, `access.token_issuer=${issuer}`, "access.token_audience=timberline"];
}

export async function signOn(browser, { provider, port, upstream, certificates }) {
  if (!OAUTH2_PROXY) return console.log("SKIPPED: single sign-on needs oauth2-proxy or micromamba");
  const replacements = {
    "https://id.example": `http://127.0.0.1:${provider}`,
    "console.example": `localhost:${port}`,
    "broker-1.example:7073": upstream,
    '":443"': `"127.0.0.1:${port}"`,
    '"console.': `"${certificates}/broker.`,
  };
  const [, documented] = /```toml\n(provider =[^`]*)```/.exec(readFileSync("docs/using/console.md", "utf8"));
  const file = join(WORK, "proxy.cfg");
  writeFileSync(file, Object.entries(replacements).reduce((text, [from, to]) => text.replaceAll(from, to), documented));
  const env = { SSL_CERT_FILE: `${certificates}/ca.pem`, OAUTH2_PROXY_CLIENT_SECRET: "unused", OAUTH2_PROXY_COOKIE_SECRET: randomBytes(16).toString("hex") };
  const proxy = spawn(OAUTH2_PROXY, ["--config", file], { env, stdio: "ignore" });
  try {
    const page = await browser.page();
    await page.send("Security.setIgnoreCertificateErrors", { ignore: true });
    await until("the proxy", async () => !(await page.go(`https://localhost:${port}/console/`)).errorText);
    await page.shows("alice", "#user");
    await page.shows("team-events");
    assert.ok(!(await page.text()).includes("salaries"));
    const user = Object.assign(new User(), { page });
    await user.preview("Create topic", { Name: "team-signed-on" }, "will be created");
    await user.confirm("Created");
    await page.send("Network.clearBrowserCookies");
    await page.key("4");
    await page.shows("Log in again");
    console.log("ok: single sign-on through oauth2-proxy, with live pages, an action and an ended session");
  } finally {
    proxy.kill();
  }
}
