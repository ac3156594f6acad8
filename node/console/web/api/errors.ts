// Error messages by the API's codes. The server's own are in English, and suggest CLI commands.
import { language } from "../preferences";
import { reworded, type Text, t } from "../text";

/** The values of a rejection, which fill the `{names}` of its message. */
export type Rejection = Record<string, unknown>;

/** By code, or by code and cause. */
const MESSAGES: Record<string, Text> = {
  unreachable: "Cannot reach the cluster.",
  "account-blocked/funds": "The balance is too low for this.",
  "account-blocked/budget": "A monthly budget is too low for this. An administrator can raise it.",
  "account-blocked/suspended": "This account is suspended. It cannot run workloads.",
  "account-blocked/closed": "This account is closed.",
  "account-blocked/storage": "The storage quota is full. Delete files, snapshots or volumes.",
  "quota-exceeded":
    "GPUs requested: {asked}. Left in the quota: {left}. Stop a workload, or ask the operator for more.",
  "model-quota-exceeded": "GPUs requested: {asked}. Left in the quota for this model: {left}.",
  "spend-quota-exceeded": "This exceeds the hourly spending limit. Stop a workload, or ask the operator for more.",
  "member-quota": "This exceeds the member’s GPU limit. Stop a workload, or ask an administrator for more.",
  "cannot-fit": "GPUs requested: {asked}. At most {most} fit this model, zone, CPU and memory.",
  "model-unknown": "The cluster has no GPU of this model.",
  "price-unknown": "{model} is not offered under this plan.",
  "nodes-uneven": "The number of GPUs must be a multiple of the number of nodes.",
  "nodes-too-few": "Nodes requested: {nodes}. Matching nodes in the cluster: {most}.",
  "queue-full": "Too many leases are waiting. Try again later.",
  "lease-unknown": "This lease does not exist.",
  "lease-not-running": "This lease is not running.",
  "array-unknown": "This array does not exist, or its files were deleted.",
  "node-unknown": "This node does not exist.",
  "device-unknown": "This GPU does not exist.",
  "tenant-unknown": "This tenant does not exist.",
  "service-unknown": "This service does not exist.",
  "reservation-unknown": "This reservation does not exist.",
  "invoice-unknown": "This invoice does not exist.",
  "volume-unknown": "This workspace, volume or image does not exist.",
  "service-exists": "This name is taken. Choose another.",
  "volume-conflict/exists": "This name is taken. Choose another.",
  "volume-conflict/started": "The workspace is running. Stop it first.",
  "volume-conflict/written": "A workload is using it. Stop that first.",
  "volume-conflict/read": "A workload is using it. Stop that first.",
  "volume-conflict/served": "A workload is using it. Stop that first.",
  "volume-conflict/stopping": "Its files are still being saved. Try again in a moment.",
  "volume-conflict/unsaved": "Its files are still being saved. Try again in a moment.",
  "volume-conflict/quota": "The storage quota is full. Delete files, snapshots or volumes.",
  "reference-used": "This reference is already recorded. Nothing was changed.",
  "token-malformed": "This token is not valid. Copy all of it again.",
  "token-unknown": "This token is not valid. Copy all of it again.",
  "token-wrong-secret": "This token is not valid. Copy all of it again.",
  "token-expired": "This token has expired.",
  "token-revoked": "This token was revoked.",
  "origin-not-allowed": "Your role does not allow this.",
  "administrator-only": "Only an administrator may do this.",
  "owner-only": "Only its owner or an administrator may do this.",
  "last-administrator": "Another administrator must have signed in first.",
  "member-unknown": "This person is not a member of the tenant.",
  "member-needs-sign-in": "This person must use single sign-on before they can become an administrator.",
  "role-mapped": "This person’s role comes from their group at the identity provider.",
  "invitations-off": "The operator does not let this tenant invite people through single sign-on.",
  "no-email": "Email is turned off, or you have no verified address.",
  "sign-up-closed": "Sign-up is closed.",
  "sign-up-busy": "Too many people have signed up recently. Try again in an hour.",
  "sign-up-domain": "Sign-up requires a verified email address in a domain that the operator allows.",
  "sign-up-pending": "Your sign-up is waiting for approval. Sign in once the operator has approved it.",
  "sign-up-rejected": "The operator has declined your sign-up.",
  "application-unknown": "This sign-up has already been approved, or does not exist.",
  "sign-up-required": "You have no account yet. Sign up, or open the link in your invitation.",
  "invitation-pending": "Open the link in your invitation to accept it.",
  "payments-off": "Online payment is not available. Contact the operator to pay.",
  "payments-unavailable": "The payment provider is not available. Try again later.",
  "payment-amount": "The payment provider does not accept this amount.",
  "payment-currency": "The payment is in another currency than the tariff.",
  "top-up-busy": "Too many requests. Try again in a moment.",
  busy: "Too many requests. Try again in a moment.",
  "not-fresh": "The cluster has no quorum. Try again in a moment.",
  "outcome-unknown": "The cluster did not confirm the change. Check whether it took effect before you repeat it.",
  "level-too-low": "This is available once every node has been upgraded.",
  "request-too-old": "Your computer’s clock differs from the cluster’s. Check its date and time.",
  "request-from-future": "Your computer’s clock differs from the cluster’s. Check its date and time.",
};

/** Codes with many causes. They keep the server's English text, which gets a translated prefix in other languages. */
const PREFIXES: Record<string, Text> = {
  "bad-request": "Invalid input: {detail}",
  "out-of-range": "Invalid input: {detail}",
  "not-allowed": "Not allowed: {detail}",
};

/** Removes the clauses after the first that name a CLI command or flag. */
export function withoutCommands(detail: string): string {
  const clauses = detail.split(/(?=; |, which )/);
  return clauses.filter((clause, index) => !index || !/`holdfast |[ `]--[a-z]/.test(clause)).join("");
}

export function errorMessage(code: string, detail: string, rejection: Rejection): string {
  const cause = rejection.cause ?? rejection.problem ?? "";
  const variant = typeof cause === "string" ? cause : Object.keys(cause)[0];
  const key = [`${code}/${variant}`, code].find((key) => Object.hasOwn(MESSAGES, key));
  const text = key && MESSAGES[key];
  if (text && [...text.matchAll(/\{(\w+)\}/g)].every(([, name = ""]) => name in rejection))
    return t(text, rejection as Record<string, string>);
  if (language.value === "en") return reworded(withoutCommands(detail));
  const prefix = Object.hasOwn(PREFIXES, code) && PREFIXES[code];
  return t(prefix || "The request failed: {detail}", { detail: withoutCommands(detail) });
}
