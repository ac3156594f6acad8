export function Leases(_: { id: string }): null {
  return null;
}
