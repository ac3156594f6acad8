export function Tenants(_: { id: string }): null {
  return null;
}
