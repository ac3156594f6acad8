export function Invoices(_: { id: string }): null {
  return null;
}
