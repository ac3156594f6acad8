export function Secrets(_: { id: string }): null {
  return null;
}
