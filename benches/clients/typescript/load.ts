/** Callers that take turns at a list of calls. */

const CUSTOMERS = 500;

/** Rejects unless the customer is admitted. */
export type Call = (customer: string) => Promise<unknown>;

export interface Load {
  calls: number;
  callers: number;
}

export async function apply({ calls, callers }: Load, call: Call): Promise<void> {
  let made = 0;
  const caller = async (): Promise<void> => {
    while (made < calls) await call(`customer-${made++ % CUSTOMERS}`);
  };
  await Promise.all(Array.from({ length: callers }, caller));
}
