// An OpenID Connect provider for tests, on a free loopback port. identity_provider.py starts it and writes its settings.
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import Provider from "oidc-provider";

// Read on each use: a node's redirect URI is known only after the node has started.
const settings = () => JSON.parse(readFileSync(process.argv[2], "utf8"));
// Anyone who enters an email address has an account, as at a provider with open registration.
const stranger = { email_verified: true, id_token: {}, signing_key: "current" };
const person = (name) => new Map(Object.entries(settings().people)).get(name) ?? (name.includes("@") && stranger);
const newKey = () => ({ kid: randomUUID(), ...generateKeyPairSync("rsa", { modulusLength: 2048 }) });
const key = newKey();
const rotatedKeys = [];

// The package's own pages load a font from the internet.
function page(ctx, title, body) {
  ctx.type = "html";
  ctx.body = `<!doctype html><html lang="en"><title>${title}</title><link rel="icon" href="data:,">
    <main><h1>${title}</h1>${body}</main></html>`;
}

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}${settings().issuer_path}`;
const provider = new Provider(issuer, {
  clients: [
    {
      client_id: settings().client_id,
      client_secret: settings().client_secret,
      token_endpoint_auth_method: "client_secret_post",
      grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
      redirect_uris: ["https://unused.invalid/"],
    },
  ],
  jwks: { keys: [{ ...key.privateKey.export({ format: "jwk" }), kid: key.kid }] },
  cookies: { keys: [randomUUID()] },
  claims: { email: ["email", "email_verified"], profile: ["preferred_username", "groups"] },
  conformIdTokenClaims: false,
  pkce: { required: () => true },
  ttl: { AccessToken: 600, DeviceCode: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
  findAccount(_, name) {
    const { groups, email_verified } = person(name);
    const email = person(name).email ?? (name.includes("@") ? name : `${name}@example.com`);
    const claims = { sub: name, preferred_username: name, email, email_verified, groups };
    return { accountId: name, claims: () => claims };
  },
  renderError(ctx, error) {
    ctx.body = error;
  },
  features: {
    devInteractions: { enabled: false },
    rpInitiatedLogout: { enabled: false },
    deviceFlow: {
      enabled: true,
      userCodeInputSource: (ctx, form) =>
        page(ctx, "Enter the code", `${form}<button form="op.deviceInputForm">Continue</button>`),
      userCodeConfirmSource: (ctx, form) =>
        page(ctx, "Confirm the device", `${form}<button form="op.deviceConfirmForm">Continue</button>`),
      successSource: (ctx) => page(ctx, "Device signed in", ""),
    },
  },
});
provider.Client.prototype.redirectUriAllowed = (uri) => settings().redirect_uris.includes(uri);

/** Asks for a name, without a password, and grants every scope. An unknown name is denied. */
async function interact(ctx) {
  const { params } = await provider.interactionDetails(ctx.req, ctx.res);
  if (ctx.method === "GET") {
    const form = '<form method="post"><label>Name <input name="login"></label><button>Sign in</button></form>';
    return page(ctx, "Test identity provider", form);
  }
  const accountId = new URLSearchParams(await text(ctx.req)).get("login");
  let result = { error: "access_denied", error_description: "unknown person" };
  if (person(accountId)) {
    const grant = new provider.Grant({ accountId, clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    result = { login: { accountId }, consent: { grantId: await grant.save() } };
  }
  ctx.status = 303;
  ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, result));
}

/** Applies a person's `id_token` claims and `signing_key`. */
function alter(token) {
  const claims = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
  const { id_token, signing_key } = person(claims.sub);
  if (signing_key === "current" && Object.keys(id_token).length === 0) return token;
  const signer = signing_key === "current" ? key : newKey();
  if (signing_key === "rotated") rotatedKeys.push({ ...signer.publicKey.export({ format: "jwk" }), kid: signer.kid });
  const header = { alg: "RS256", kid: signing_key === "forged" ? key.kid : signer.kid };
  const encode = (part) => Buffer.from(JSON.stringify(part, (_, value) => value ?? undefined)).toString("base64url");
  const signed = `${encode(header)}.${encode({ ...claims, ...id_token })}`;
  return `${signed}.${sign("sha256", Buffer.from(signed), signer.privateKey).toString("base64url")}`;
}

provider.use(async (ctx, next) => {
  if (ctx.path.startsWith("/interaction/")) return interact(ctx);
  await next();
  if (ctx.path === "/jwks") ctx.body = { keys: [...ctx.body.keys, ...rotatedKeys] };
  // The default of five seconds between polls would slow the tests.
  if (ctx.body?.device_code) ctx.body.interval = 1;
  if (ctx.body?.id_token) ctx.body.id_token = alter(ctx.body.id_token);
});
const respond = provider.callback();
server.on("request", (request, response) => {
  // As at Authentik, discovery is below the issuer's path and the endpoints are not.
  request.url = request.url.replace(settings().issuer_path || "/", "/");
  respond(request, response);
});
console.log(`issuer ${issuer}`);
// Ends with its parent, however that ends.
process.stdin.on("end", () => process.exit()).resume();
